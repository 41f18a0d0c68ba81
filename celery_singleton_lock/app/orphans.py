"""Frees a lock that is kept for a retry which has ended, so that no run would take or free it.

This can happen when Redis restarts from an older snapshot.
"""

from __future__ import annotations

from typing import Any

from ..callers.result_backend import is_finished, result_readers
from ..locking.stores.base import Acquisition
from ..options.lock_options import LockOptions
from ..text.loggers import get_logger
from .events import log_fields
from .locks import AppLocks

logger = get_logger(__name__)


def is_orphaned(task: Any, key: str, task_id: str, kept_since: float) -> bool:
    """Whether Redis has restarted since it began to keep a lock for a run that has ended by now."""
    if AppLocks.of(task.app).store.outlived(key, kept_since) is None:
        return False
    return result_readers(type(task), task.app) == "all" and is_finished(task, task_id)


def release_if_orphaned(task: Any, options: LockOptions, key: str, refusal: Acquisition) -> bool:
    """Free a lock that is kept for a queued run, if that has ended. Returns whether it did."""
    task_id = refusal.holder.task_id
    if not is_orphaned(task, key, task_id, refusal.kept_since):
        return False
    logger.info(
        "Released %s: it was still locked for task %s, which has finished, and Redis has "
        "restarted since",
        key,
        task_id,
        extra=log_fields(task_name="", task_id=task_id, lock_key=key),
    )
    return AppLocks.of(task.app).store.cancel(key, task_id, options.lock_min_hold_from_start)
