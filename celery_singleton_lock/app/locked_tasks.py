"""Which of an app's tasks take a lock."""

from __future__ import annotations

from typing import Any

from ..options.lock_options import LockOptions


def tasks_that_lock(app: Any) -> list[Any]:
    """The tasks of the app that take locks, sorted by name."""
    return [task for _, task in sorted(app.tasks.items()) if _locks(task)]


def _locks(task: Any) -> bool:
    """Whether this task takes a lock."""
    return isinstance(getattr(task, "_singleton_options", None), LockOptions)
