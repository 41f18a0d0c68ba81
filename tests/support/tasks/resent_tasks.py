"""The tasks of worker/test_overdue_calls.py, with only the option that names their feature."""

from __future__ import annotations

import os
import time
from types import SimpleNamespace

from celery import Celery
from celery.signals import task_postrun, task_prerun

from celery_singleton_lock import SingletonTask
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.locking.keys import first_call_key, key_digest, queued_key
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
    hourly = {"rate_limit": "1/h", **TASKS["unique"]}
    tasks["hourly"] = app.task(name="hourly", base=SingletonTask, **common, **hourly)(work)
    if app.conf.get("has_workflow"):  # a worker then wraps all its tasks
        flow = {"lock_scope": "workflow", "lock_args": "label"}
        tasks["flow"] = app.task(name="flow", base=SingletonTask, **common, **flow)(send_twice)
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


def send_again(task, task_id, *args, **options):
    """Make the call once more, as if a minute had passed."""
    key = task.lock(*args).key
    for reservation in queued_key(key), first_call_key(key, key_digest(key)):
        AppLocks.of(task.app).store.make_overdue(reservation, task_id)
    assert task.apply_async(args, **options).id == task_id


def send_twice(self, label):
    """Begins a workflow with two steps, which are two messages of one call."""
    task = self.app.tasks["unique"]
    send_again(task, task.delay(label).id, label)


def print_signal(signal, task, task_id, **_):
    print(f"{signal.name} of {task_id}")


if worker_app.ENVIRONMENT_VARIABLE in os.environ:
    define(worker_app.app)
    task_prerun.connect(print_signal)
    task_postrun.connect(print_signal)
