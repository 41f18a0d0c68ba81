"""The app for workflows. It is not worker_app, because a workflow task wraps all tasks of its app.

It has a workflow task for each policy, and the first runs of one label have one lock. A caller
gets the same tasks from :func:`add_tasks`. Workers that include :mod:`shape_tasks` also run
workflows of any shape. Beside the settings of worker_app, there are these:

- ``never_looks``: the worker is gone before its first look at the waiting steps.
- ``has_no_workflows``: the same tasks lock only their own run.
"""

from __future__ import annotations

import ctypes
import os
import time
import weakref
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from typing import Any

from celery import Celery, Task, signals

import celery_singleton_lock
from celery_singleton_lock import SingletonTask
from celery_singleton_lock.signals import lease_lost, lock_acquired, lock_refused, lock_released
from support.apps.worker_app import ENVIRONMENT_VARIABLE, _wait_at_gate, history, new_app
from support.tasks.history import Run
from support.waiting import SHORT_TTL

#: ``lock_min_hold_from_start``, the period of ``lock_rate``, and a back-off.
SECONDS = 1.5
RERUN = {"acks_late": True, "reject_on_worker_lost": True}
QUOTA = {"lock_limit": 5, "lock_rate": "2/h"}
# Other rates need lock names of their own.
PACED = {"lock_name": "worker_app.paced_flow", "lock_limit": 2, "lock_rate": f"1/{SECONDS:g}s"}
CALLABLE_QUOTA = {
    "lock_name": "worker_app.callable_flow",
    "lock_limit": lambda *_, **__: 5,
    "lock_rate": lambda *_, **__: "2/h",
}
#: Workflow task → its options.
WORKFLOWS = {
    "skip": {"on_conflict": "skip"},
    "fail": {"on_conflict": "fail"},
    "wait": {"on_conflict": "wait"},
    "by_callable": {"on_conflict": lambda conflict: "wait"},
    "join": {"on_conflict": "join"},
    "rerun": {"on_conflict": "rerun", **RERUN},
    "debounce": {"on_conflict": "debounce", **RERUN},
    "two": {"on_conflict": "wait", "lock_limit": 2},
    "two_by_callable": {"on_conflict": "wait", "lock_limit": lambda *args, **kwargs: 2},
    "paced": {"on_conflict": "wait", **PACED},
    "beside_paced": {"on_conflict": "wait", "lock_name": PACED["lock_name"]},
    "quota": {"on_conflict": "wait", **QUOTA},
    "quota_by_callable": {"on_conflict": "wait", **CALLABLE_QUOTA},
    "hourly": {"on_conflict": "wait", "lock_min_hold_from_start": SECONDS},
    "impatient": {"on_conflict": "wait", "lock_reservation_ttl": SHORT_TTL, "lock_ttl": SHORT_TTL},
    "aborting": {"on_conflict": "wait", "on_lease_lost": "abort", "lock_ttl": SHORT_TTL},
}


def _recorded(task: Any, label: str) -> AbstractContextManager[None]:
    request = task.request
    run = Run(task.name, request.id, label, os.getpid(), request.retries, 0, time.monotonic())
    return history().recorded(run)


def _first_run(self: Any, label: str, steps: Any = None, first: str = "") -> Any:
    """Replaces itself with ``steps``, after what ``first`` says. Any other text is a gate."""
    with _recorded(self, f"{label}-first"):
        if first == "retry" and not self.request.retries:
            raise self.retry(countdown=1)
        if first == "back off" and self.request.retries < 2:
            raise self.back_off(SECONDS if self.request.retries else 0.1)
        if first == "call outside":  # its lock is its own there too, and its steps stay its steps
            with celery_singleton_lock.outside_workflow(), self.lock(label):
                self.apply((f"{label}-other",))
        elif first not in ("", "retry", "back off"):
            _wait_at_gate(first)
    return self.replace(self.app.signature(steps)) if steps else "no steps"


def _step(self: Any, label: str, gate: str = "", seconds: float = 0.0, **_: Any) -> str:
    """Runs until its gate is opened, if it has one."""
    with _recorded(self, label):
        time.sleep(seconds)
        if gate:
            _wait_at_gate(gate)
    return label


def _block(self: Any, label: str, gate: str) -> bool:
    """Waits for a file as a driver in C would: without the GIL, but without yielding.

    Returns whether it still has its lock, and can enter it again, before any other greenlet runs.
    """
    with _recorded(self, label):
        while not Path(gate).exists():
            ctypes.CDLL(None).usleep(20_000)
        with self.lock(label, gate) as nested:
            return not nested.is_lost and nested.fencing_token == self.lease.fencing_token


def _note_signal(signal: Any, event: Any, **_: Any) -> None:
    if event.task_name.startswith("flow."):
        label, now = f"{event.task_id}-{signal.name}", time.monotonic()
        run = Run(event.task_name, event.task_id, label, os.getpid(), 0, event.fencing_token, now)
        with history().recorded(run):
            pass


if ENVIRONMENT_VARIABLE in os.environ:  # other tests expect these signals to have no receiver
    for hook in (lock_acquired, lock_refused, lock_released, lease_lost):
        hook.connect(_note_signal)


def add_tasks(app: Celery) -> Celery:
    """Give an app the tasks."""
    task = partial(app.task, bind=True, shared=False)
    has_no_workflows = app.conf.get("has_no_workflows")
    first_run = partial(task, base=SingletonTask, lock_name="worker_app.flow", lock_args="label")
    for name in ("skip", "wait") if has_no_workflows else WORKFLOWS:
        scope = "one_running" if has_no_workflows else "workflow"
        first_run(name=f"flow.{name}", lock_scope=scope, **WORKFLOWS[name])(_first_run)

    task(name="flow.plain")(_step)
    task(name="flow.plain_late", acks_late=True)(_step)
    locked = partial(task, base=SingletonTask, on_conflict="wait", lock_args="label")
    locked(name="flow.locked", lock_name="worker_app.step")(_step)
    locked(name="flow.locked_late", lock_name="worker_app.step", acks_late=True)(_step)
    if not has_no_workflows:
        locked(name="flow.block", lock_name="worker_app.step", lock_ttl=SHORT_TTL)(_block)
        locked(name="flow.brief", lock_name="worker_app.step", lock_ttl=SHORT_TTL)(_step)
        locked(name="flow.bulk", lock_name="worker_app.step", lock_order="priority")(_step)
        locked(name="flow.three", lock_name="worker_app.total", lock_args=(), lock_limit=3)(_step)
        first_run(name="flow.only_first", on_conflict="wait", acks_late=True)(_first_run)
        inner = partial(locked, lock_name="worker_app.flow")
        inner(name="flow.inner", **QUOTA)(_step)
        inner(name="flow.inner_by_callable", **CALLABLE_QUOTA)(_step)
        inner(name="flow.inner_or_skip", on_conflict="skip", **QUOTA)(_step)
        inner(name="flow.inner_in_a_hurry", lock_wait_timeout=1, **QUOTA)(_step)
    return app


app = add_tasks(new_app(__name__, set_as_current=False))
if app.conf.get("never_looks"):
    from celery_singleton_lock.features.workflow.waiting import Waits

    Waits.poll = lambda _: None


@app.task(name="report_wrapping", shared=False)
def report_wrapping() -> dict[str, bool]:
    """Whether the package has wrapped any task of this app, and listens to Celery for steps."""
    is_wrapped = any(
        getattr(type(task), name)
        is not getattr(SingletonTask if isinstance(task, SingletonTask) else Task, name)
        for task in app.tasks.values()
        for name in ("before_start", "start_strategy")
    )
    receivers = [
        receiver() if isinstance(receiver, weakref.ref) else receiver
        for name in signals.__all__
        for _, receiver in getattr(signals, name).receivers
    ]
    has_receivers = any(
        ".workflow" in getattr(receiver, "__module__", "") for receiver in receivers
    )
    return {"is_wrapped": is_wrapped, "has_receivers": has_receivers}
