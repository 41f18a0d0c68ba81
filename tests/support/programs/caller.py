"""A program that publishes, and reads results, with the release that ``PYTHONPATH`` names.

It does what each line says, and answers with a line. Both are JSON. See callers.py.
"""

from __future__ import annotations

import json
import sys
from typing import Any

answers, sys.stdout = sys.stdout, sys.stderr  # modules may print

from celery_singleton_lock import LockHeldError, locks  # noqa: E402
from deploy_tasks import PACKAGE, paused, turn  # noqa: E402
from waiting import DEADLINE  # noqa: E402


def package() -> str:
    """Which copy of the package this is."""
    return PACKAGE


def publish(task_name: str, args: list[Any], countdown: float | None) -> tuple[str, bool]:
    """Make a call."""
    result = turn.app.tasks[task_name].apply_async(args, countdown=countdown)
    return result.id, result.is_duplicate


def pause(label: str | None, seconds: float) -> None:
    """Pause the lock that the task ``paused`` has for that label, or all of its locks."""
    locks(turn.app).pause(paused.lock(label, 0).key if label else paused, seconds)


def resume(label: str | None) -> bool:
    """End that pause."""
    return locks(turn.app).resume(paused.lock(label, 0).key if label else paused)


def read(task_name: str, *task_ids: str) -> list[tuple[str, str]]:
    """Wait for results."""
    return [_outcome(turn.app.tasks[task_name], each) for each in task_ids]


def _outcome(task: Any, task_id: str) -> tuple[str, str]:
    try:
        return "", task.AsyncResult(task_id).get(timeout=DEADLINE)
    except LockHeldError as error:
        return type(error).__name__, error.holder.task_id


for line in sys.stdin:
    verb, *words = json.loads(line)
    answer = {each.__name__: each for each in (package, publish, pause, resume, read)}[verb](*words)
    print(json.dumps(answer), file=answers, flush=True)
