"""An app for the table of brokers: its queues, and a task for each policy.

Its workers find their settings where those of :mod:`worker_app` do. ``broker_kind`` and
``broker_name`` say which queues there are, and ``task_default_queue`` which of them a worker
consumes from.
"""

from __future__ import annotations

import json
import os
import signal
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from celery import Celery

from celery_singleton_lock import SingletonTask
from dying import kill_own_process
from queue_kinds import queues_of, route_of  # noqa: F401
from waiting import SHORT_TTL
from worker_app import ENVIRONMENT_VARIABLE, _recorded, _wait_at_gate

#: What all lock keys of these tasks match, and nobody else's.
LOCK_KEYS = "singleton:{*}:1:broker_tasks.*"

#: Not the current one: before 5.7 canvases of other tests would be sent with it.
app = Celery("broker_tasks", backend="cache+memory://", set_as_current=False)  # join asks for one
app.conf.update(json.loads(os.environ.get(ENVIRONMENT_VARIABLE, "{}")))


if "broker_kind" in app.conf:
    app.conf.task_queues = queues_of(app.conf.broker_kind, app.conf.broker_name)


def _run(self: Any, label: str, number: int = 0) -> Any:
    """Runs until the gate of its label is opened; returns its task id, which a copy shares."""
    with _recorded(self, label):
        _wait_at_gate(label)
    return self.request.id


def _run_twice(self: Any, label: str, is_to_retry: bool = False) -> Any:
    """The same, but the first attempt may end with a retry."""
    _run(self, label)
    if is_to_retry and not self.request.retries:
        raise self.retry(countdown=0.1)
    return self.request.id


def _fail(self: Any, label: str) -> None:
    """The same, but it ends with an error."""
    raise ValueError(_run(self, label))


def _kill_worker(self: Any, label: str) -> None:
    """As the kernel does when memory is short: nobody is asked, the whole worker is gone."""
    with _recorded(self, label):
        time.sleep(0.5)  # others go back to the queue meanwhile
        os.killpg(os.getpgid(0), signal.SIGKILL)


def _kill_process(self: Any, label: str, is_deadly: bool = False) -> None:
    """The same, but the worker goes on with another process."""
    with _recorded(self, label):
        time.sleep(0.1)
        if is_deadly:
            kill_own_process()


def _task(name: str, body: Callable[..., Any] = _run, **options: Any) -> Any:
    options = {"lock_args": "label", "shared": False, **options}
    make = partial(app.task, name=f"broker_tasks.{name}", base=SingletonTask, bind=True)
    return make(**options)(body)


wait = _task("wait", on_conflict="wait")
wait_late = _task("wait_late", on_conflict="wait", acks_late=True, lock_ttl=SHORT_TTL)
fail = _task("fail", _fail, on_conflict="wait", lock_name="broker_tasks.wait")
kill = _task("kill", _kill_worker, on_conflict="wait", acks_late=True, lock_ttl=3.0)
kill_process = _task(
    "kill_process", _kill_process, on_conflict="wait", acks_late=True, reject_on_worker_lost=True
)
join = _task("join", on_conflict="join")
rerun = _task("rerun", on_conflict="rerun", acks_late=True, reject_on_worker_lost=True)
hold_on = _task("hold_on", _run_twice, on_conflict="wait", lock_on_retry="hold")
one_ahead = _task("one_ahead", on_conflict="wait", lock_scope="one_queued_one_running")


@app.task(name="broker_tasks.answer", shared=False)
def answer() -> str:
    """For those who want to know whether a worker runs what needs no lock."""
    return "done"


@app.task(name="broker_tasks.arrive", shared=False, ignore_result=True)
def arrive() -> None:
    """For those who want to know whether a worker gets messages."""
