"""A task for each policy, for the tests of brokers and of long lines; see worker_app."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from celery import Celery

from celery_singleton_lock import SingletonTask
from support.apps.worker_app import _recorded, _wait_at_gate, app
from support.tasks.dying import kill_own_process
from support.waiting import SHORT_TTL

#: What all lock keys of these tasks match, and nobody else's.
LOCK_KEYS = "singleton:{*}:1:broker_tasks.*"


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


def _answer() -> str:
    return "done"


def tasks_of(app: Celery) -> SimpleNamespace:
    """These tasks on any app, such as that of a caller whose locks are in another Redis."""

    def locked(name: str, body: Callable[..., Any] = _run, **options: Any) -> Any:
        options = {"on_conflict": "wait", "lock_args": "label", "bind": True, **options}
        return plain(name, body, base=SingletonTask, **options)

    def plain(name: str, body: Callable[..., Any] = _answer, **options: Any) -> Any:
        return app.task(name=f"broker_tasks.{name}", shared=False, **options)(body)

    late = {"acks_late": True, "reject_on_worker_lost": True}
    return SimpleNamespace(
        wait=locked("wait"),
        wait_late=locked("wait_late", acks_late=True, lock_ttl=SHORT_TTL),
        fail=locked("fail", _fail, lock_name="broker_tasks.wait"),
        kill=locked("kill", _kill_worker, acks_late=True, lock_ttl=3.0),
        kill_process=locked("kill_process", _kill_process, **late),
        join=locked("join", on_conflict="join"),
        rerun=locked("rerun", on_conflict="rerun", **late),
        hold_on=locked("hold_on", _run_twice, lock_on_retry="hold"),
        one_ahead=locked("one_ahead", lock_scope="one_queued_one_running"),
        export=locked("export", lock_limit=2),
        read=locked("read", lock_name="broker_tasks.disk"),
        write=locked("write", lock_name="broker_tasks.disk", lock_scope="one_queued_one_running"),
        answer=plain("answer"),
        arrive=plain("arrive", ignore_result=True),
    )


tasks = tasks_of(app)
