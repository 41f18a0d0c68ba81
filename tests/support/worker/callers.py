"""Processes that publish and read results, each with a release of its own."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import worker_app
from redis_server import END_WITH_PARENT

#: What they run.
PROGRAM = worker_app.PROGRAMS / "caller.py"


class Published(NamedTuple):
    """What a caller has got for a call.

    Attributes:
        task_id: Of its result.
        is_duplicate: Whether that is the result of an earlier call.
    """

    task_id: str
    is_duplicate: bool


class Outcome(NamedTuple):
    """What a caller gets for a result.

    Attributes:
        error: The name of the error's class; empty for a value.
        value: The value; of an error, the task id of the run that had the lock.
    """

    error: str
    value: str


class Caller:
    """A process with one release; ends with the ``with`` block.

    Args:
        release: The folder with the release; ``None`` for the one that is tested.
        settings: Of its app.

    Attributes:
        package: Its copy of the package.
    """

    def __init__(self, release: Path | None, settings: Mapping[str, Any]) -> None:
        path = [str(release or ""), *worker_app.PYTHON_PATH, os.environ.get("PYTHONPATH", "")]
        self._process = subprocess.Popen(
            [sys.executable, str(PROGRAM)],
            env={
                **os.environ,
                "PYTHONPATH": os.pathsep.join(filter(None, path)),
                worker_app.ENVIRONMENT_VARIABLE: json.dumps(settings),
            },
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            preexec_fn=END_WITH_PARENT,
        )
        self.package = self._ask("package")

    def publish(self, task_name: str, *args: Any, countdown: float | None = None) -> Published:
        """Make a call."""
        return Published(*self._ask("publish", task_name, args, countdown))

    def pause(self, label: str | None, seconds: float) -> None:
        """Pause one lock of ``deploy_tasks.paused``; without a label, the whole task."""
        self._ask("pause", label, seconds)

    def resume(self, label: str | None) -> bool:
        """End that pause. False if there was none."""
        return self._ask("resume", label)

    def read(self, task_name: str, *task_ids: str) -> list[Outcome]:
        """Wait for results."""
        return [Outcome(*each) for each in self._ask("read", task_name, *task_ids)]

    def __enter__(self) -> Caller:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.communicate()

    def _ask(self, *words: Any) -> Any:
        stdin, stdout = self._process.stdin, self._process.stdout
        assert stdin
        assert stdout
        stdin.write(json.dumps(words) + "\n")
        stdin.flush()
        answer = stdout.readline()
        assert answer, f"a caller ended with {self._process.wait()}"
        return json.loads(answer)
