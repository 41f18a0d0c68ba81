"""The app of the worker tests, with a main process that waits for the lock store for long.

By default it requeues the message of a dead run after a tenth of a second, released or not.
"""

from __future__ import annotations

from celery_singleton_lock.app import background
from waiting import DEADLINE
from worker_app import app

__all__ = ["app"]

background.LONGEST_WAIT = DEADLINE
