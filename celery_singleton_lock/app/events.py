"""Sends the signals about locks, and makes the fields of log records.

Each run sends signals, so an event is made only if the signal has a receiver.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from celery.utils.dispatch import Signal

from ..errors import Holder
from ..options.lock_options import LockOptions
from ..signals import LockEvent
from ..text.loggers import get_logger

logger = get_logger(__name__)

#: Seconds after which a wait is long: its lock may never come.
LONG_WAIT = 5.0

#: The value of ``LockEvent.at`` for a manual lock.
AT_MANUAL_LOCK = "hand"


class Origin(NamedTuple):
    """Whom the signals about a held lock name."""

    #: The task, or the app for a manual lock.
    sender: Any
    options: LockOptions
    task_id: str
    #: Where the lock was acquired.
    at: str


def log_fields(task_name: str, task_id: str, lock_key: str | None = None) -> dict[str, Any]:
    """The fields of a log record that name its run and lock, for structured logging."""
    return {"task_name": task_name, "task_id": task_id, "lock_key": lock_key}


def emit(
    signal: Signal, sender: Any, options: LockOptions, task_id: str, key: str, **more: Any
) -> None:
    """Send a signal about the lock ``key`` of a task with these options, if it has a receiver.

    ``more`` are other fields of the :class:`~celery_singleton_lock.LockEvent`.
    """
    if not signal.receivers:
        return
    # No conflict policy applies to a manual lock.
    if more.get("at") != "hand" and isinstance(options.on_conflict, str):
        more = {"policy": options.on_conflict, **more}
    event = LockEvent(options.task_name, task_id, key, scope=options.lock_scope, **more)
    signal.send(sender=sender, event=event)


def warn_of_deadlock(task_name: str, task_id: str, key: str, holder: Holder) -> None:
    """Warn of a possible deadlock: the run waits for a lock that one of its ancestors holds."""
    name_and_id = task_name, task_id
    logger.warning(
        "Possible deadlock: task %s[%s] is waiting for %s, which is held by its ancestor, %s. If "
        "the ancestor waits for this task's result, neither will finish. Send the task after the "
        "lock is released, or give it a lock of its own",
        *name_and_id,
        key,
        holder,
        extra=log_fields(*name_and_id, key),
    )
