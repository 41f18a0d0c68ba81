"""Has the lock outlast the application's own hooks, because those may commit the task's work.

After ``after_return``, Celery calls the receivers of ``task_postrun`` in the order in which they
were connected. Ours are connected when this package is imported, which is too early.
"""

from __future__ import annotations

import weakref
from typing import Any

from celery.signals import task_postrun

from ..celery_glue.internals import live_receivers

_OURS = __name__.partition(".")[0]
#: Celery's own receiver only closes Django's connections.
_COMMIT_NOTHING = {_OURS, "celery"}


def has_own_receivers(task: Any) -> bool:
    """Whether the application, or one of its libraries, receives this task's ``task_postrun``."""
    return not _COMMIT_NOTHING.issuperset(map(_package, live_receivers(task_postrun, task)))


def receive_last() -> None:
    """Move our receivers of ``task_postrun`` behind the application's, which keep their order."""
    entries = task_postrun.receivers
    with task_postrun.lock:
        packages = [_package(receiver) for _, receiver in entries]
        ends = (end for end, package in enumerate(packages, 1) if package not in _COMMIT_NOTHING)
        end = max(ends, default=0)
        if _OURS in packages[:end]:
            entries[:end] = sorted(entries[:end], key=lambda entry: _package(entry[1]) == _OURS)
            task_postrun.sender_receivers_cache.clear()


def _package(receiver: Any) -> str:
    function = receiver() if isinstance(receiver, weakref.ref) else receiver
    return str(getattr(function, "__module__", "")).partition(".")[0]
