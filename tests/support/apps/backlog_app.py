"""The workers' app, in a worker that parks only a few runs."""

from __future__ import annotations

from celery_singleton_lock.worker.waiting import parking
from worker_app import app

__all__ = ["app"]

parking.MOST_PARKED = 10
