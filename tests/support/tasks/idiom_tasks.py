"""One body as a plain task, and under each way to deduplicate; see worker/test_idioms.py."""

from __future__ import annotations

import os
import signal
import time
from contextlib import ExitStack

from celery_singleton_lock import SingletonTask
from support.apps import worker_app
from support.apps.worker_app import _wait_at_gate, history
from support.tasks.history import Run

OPTIONS = {
    "unique": {"lock_scope": "one_in_total"},
    "strict": {"lock_scope": "one_in_total", "on_conflict": "fail"},
    "in line": {"lock_scope": "one_in_total", "on_conflict": "wait"},
    "one ahead": {"lock_scope": "one_queued_one_running"},
    "order": {"lock_idempotency_key": "label", "acks_late": True},
    "unstored": {"lock_scope": "one_in_total", "ignore_result": True},
}


def export(self, label, survives=False):
    """Runs until its gate is opened. If it ``survives``, ``terminate`` does not end it sooner."""
    run = Run(self.name, self.request.id, label, os.getpid(), 0, 0, time.monotonic())
    with history().recorded(run), ExitStack() as stack:
        if survives:
            usual = signal.signal(signal.SIGTERM, signal.SIG_IGN)
            stack.callback(signal.signal, signal.SIGTERM, usual)
            history().note_effect(label, "ignores signals")
        _wait_at_gate(label)
    return "the file"


def define(app):
    """Returns the tasks by their short names."""
    usual = {"bind": True, "shared": False}
    locked = {"base": SingletonTask, **usual}
    tasks = {"plain": app.task(name="idiom_tasks.plain", **usual)(export)}
    for name, options in OPTIONS.items():
        names = {"name": f"idiom_tasks.{name}", "lock_name": f"worker_app.idioms_{name}"}
        tasks[name] = app.task(**names, **locked, **options)(export)
    return tasks


TASKS = define(worker_app.app)
