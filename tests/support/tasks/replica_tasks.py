"""The tasks of worker/test_replicas.py. Each returns when its body started."""

from __future__ import annotations

import time

from celery_singleton_lock import SingletonTask
from support.apps import worker_app

OPTIONS = {
    "task": {},
    "rate": {"lock_args": "label", "lock_limit": 1, "lock_rate": "2/h"},
    "order": {"lock_args": "label", "lock_idempotency_key": "label", "acks_late": True},
}


def now(label):
    return time.monotonic()


def define(app):
    app.task(name="plain", shared=False, lazy=False)(now)
    for name, options in OPTIONS.items():
        app.task(name=name, base=SingletonTask, shared=False, lazy=False, **options)(now)


if "support.tasks.replica_tasks" in worker_app.app.conf.include:
    define(worker_app.app)
