"""Callers and operators of ``accident_tasks``: in the test's process, or of an earlier release."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from celery import Celery

import celery_singleton_lock
from celery_singleton_lock import LockHeldError, locks
from support.tasks.accident_tasks import name_of
from support.waiting import DEADLINE
from support.worker_environment import ENVIRONMENT_VARIABLE, PROGRAMS, PYTHON_PATH

#: Seconds after which a pause or an override would end by itself. Tests end them long before.
LONGEST = 30 * DEADLINE


class Caller:
    """Publishes calls, reads results and gives an operator's commands. All answers fit in JSON."""

    def __init__(self, app: Celery) -> None:
        self._app = app

    def package(self) -> str:
        """Which copy of the package it has."""
        return celery_singleton_lock.__file__

    def publish(self, way: str, args: list[Any], countdown: float | None) -> str | None:
        """Make a call and return its task id, or ``None`` if an earlier call covers it."""
        try:
            result = self._app.tasks[name_of(way)].apply_async(args, countdown=countdown)
        except LockHeldError:
            return None
        return None if result.is_duplicate else result.id

    def read(self, way: str, task_id: str) -> list[str]:
        """``["", value]``, or the name of the error and the task id of the lock's holder."""
        try:
            return ["", self._app.tasks[name_of(way)].AsyncResult(task_id).get(timeout=DEADLINE)]
        except LockHeldError as error:
            return [type(error).__name__, error.holder.task_id]

    def key(self, way: str, label: str) -> str:
        """The key of a lock."""
        return self._app.tasks[name_of(way)].lock(label, 0).key

    def pause(self, way: str, label: str | None) -> None:
        """Pause one lock, or without a label the whole task."""
        locks(self._app).pause(self._target(way, label), LONGEST)

    def resume(self, way: str, label: str | None) -> bool:
        """End that pause. False if there was none."""
        return locks(self._app).resume(self._target(way, label))

    def set_limit(self, way: str, label: str, limit: int, rate: str | None = None) -> None:
        """Override the limit of one lock, and perhaps its rate."""
        locks(self._app).set_limit(self.key(way, label), limit=limit, rate=rate, seconds=LONGEST)

    def _target(self, way: str, label: str | None) -> Any:
        return self.key(way, label) if label else self._app.tasks[name_of(way)]


class OldCaller:
    """A :class:`Caller` in a process with the release in this folder; use it in a ``with``."""

    def __init__(self, release: Path, settings: Mapping[str, Any]) -> None:
        self._process = subprocess.Popen(
            [sys.executable, str(PROGRAMS / "old_caller.py")],
            env={
                **os.environ,
                "PYTHONPATH": os.pathsep.join([str(release), *PYTHON_PATH]),
                ENVIRONMENT_VARIABLE: json.dumps(settings),
            },
            stdin=subprocess.PIPE,  # it ends when this is closed
            stdout=subprocess.PIPE,
            text=True,
        )

    def __getattr__(self, method: str) -> Any:
        def ask(*args: Any) -> Any:
            print(json.dumps([method, *args]), file=self._process.stdin, flush=True)
            answer = self._process.stdout.readline()
            assert answer, f"the caller ended with {self._process.wait()}"
            return json.loads(answer)

        return ask

    def __enter__(self) -> OldCaller:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.communicate()
