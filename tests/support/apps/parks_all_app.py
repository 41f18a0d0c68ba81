"""The workers' app, in a worker that parks as many runs of one lock as it would of many locks."""

from __future__ import annotations

from celery_singleton_lock.worker.waiting import overflow, parking
from worker_app import app

__all__ = ["app"]

overflow.LONGEST_LINE = overflow.LONGEST_LINE_TO_KEEP_ORDER = parking.MOST_PARKED
