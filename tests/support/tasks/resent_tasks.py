"""The tasks of worker/test_overdue_calls.py, with only the option that names their feature."""

from __future__ import annotations

import os
import time
from types import SimpleNamespace

from celery import Celery

from celery_singleton_lock import SingletonTask
from support.apps import worker_app
from support.apps.worker_app import LONGEST_HOLD, _wait_at_gate, history
from support.tasks.history import Run

TASKS = {
    "unique": {"lock_scope": "one_in_total"},
    "one_ahead": {"lock_scope": "one_queued_one_running"},
    "order": {"lock_idempotency_key": "label"},
}


def define(app: Celery) -> SimpleNamespace:
    """Give an app the tasks, and return them by their names."""
    common = {"bind": True, "shared": False, "lazy": False}
    tasks = {
        name: app.task(name=name, base=SingletonTask, **common, **own)(work)
        for name, own in TASKS.items()
    }
    return SimpleNamespace(**tasks, view=app.task(name="view", **common)(view))


def work(self, label, fails=False):
    """Waits at the gate of its label."""
    request = self.request
    token = self.lease.fencing_token
    run = Run(self.name, request.id, label, os.getpid(), request.retries, token, time.monotonic())
    with history().recorded(run):
        _wait_at_gate(label, LONGEST_HOLD)
    if fails:
        raise ValueError("declined")


def view(self, name, label, queue):
    """Stands for a web process of the worker's release. Returns the task id that it gets."""
    return self.app.tasks[name].apply_async((label,), queue=queue).id


if worker_app.ENVIRONMENT_VARIABLE in os.environ:
    define(worker_app.app)
