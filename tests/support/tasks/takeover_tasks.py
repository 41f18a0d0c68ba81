"""The tasks of worker/test_takeovers.py. They have one body, whose arguments say what it does."""

from __future__ import annotations

import os
import time
from types import SimpleNamespace
from typing import Any

from celery import Celery

from celery_singleton_lock import SingletonTask
from support.apps import worker_app
from support.apps.worker_app import LONGEST_HOLD, _wait_at_gate, history
from support.tasks.history import Run
from support.waiting import SHORT_TTL

#: So many starts in so many seconds.
STARTS, PERIOD = 2, 1.0
_PACED = {"on_conflict": "wait", "lock_limit": 1, "lock_rate": f"{STARTS}/{PERIOD}s"}
_WORKFLOW = {"lock_scope": "workflow", "on_conflict": "wait"}
#: A task → its options. All of them share the lock of a label.
TASKS: dict[str, dict[str, Any]] = {
    "wait": {"on_conflict": "wait"},
    "interrupt": {"on_conflict": "interrupt"},
    "paced": _PACED,
    "paced_workflow": {**_WORKFLOW, **_PACED},
    "skip_workflow": {**_WORKFLOW, "on_conflict": "skip"},
    "interrupt_workflow": {**_WORKFLOW, "on_conflict": "interrupt"},
    "impatient_workflow": {**_WORKFLOW, "lock_reservation_ttl": SHORT_TTL, "lock_ttl": SHORT_TTL},
}


def define(app: Celery) -> SimpleNamespace:
    """Give an app the tasks, and return them by their short names."""
    locked = {"base": SingletonTask, "lock_name": "worker_app.takeover", "lock_args": "label"}
    options = {"plain": {}, **{name: locked | own for name, own in TASKS.items()}}
    common = {"bind": True, "shared": False, "lazy": False}
    common |= {"acks_late": True, "reject_on_worker_lost": True}
    return SimpleNamespace(
        **{name: app.task(name=name, **common, **own)(work) for name, own in options.items()}
    )


def work(self, label, name="", gate="", sends=(), retries_on="", becomes=None):
    """Waits at its gate, publishes calls, and then retries on another queue or replaces itself."""
    request, token = self.request, self.lease.fencing_token if self.name in TASKS else 0
    run = Run(name, request.id, label, os.getpid(), request.retries, token, time.monotonic())
    with history().recorded(run):
        _wait_at_gate(gate, LONGEST_HOLD if gate else 0)
    for call in () if request.retries else sends:
        self.app.signature(call).delay()
    if retries_on and not request.retries:
        raise self.retry(countdown=0, queue=retries_on)
    return self.replace(self.app.signature(becomes)) if becomes else name


if worker_app.ENVIRONMENT_VARIABLE in os.environ:
    define(worker_app.app)
