"""Frees locks that are kept for a run which has ended, so that no run would take or free them.

This can happen when Redis restarts from an older snapshot: there, a lock may still be reserved or
kept for a run that has ended since. So only a lock that was kept before the restart can be
orphaned.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from ..callers.result_backend import is_finished, result_readers, run_id_with_snapshots
from ..errors import Holder
from ..escaping import get_logger
from ..options.lock_options import LockOptions
from .events import log_fields
from .locks import AppLocks

logger = get_logger(__name__)


class KeptLock(NamedTuple):
    """A lock or a reservation that the store may keep for a run.

    Attributes:
        key: Its key.
        holder: The run.
        since: Since when it is kept for the run, in seconds since the epoch by the store's clock;
            0.0 if it is not kept.
        is_stored: Whether the run's outcome will be stored. True if the run did not say.
    """

    key: str
    holder: Holder
    since: float
    is_stored: bool = True


def is_orphaned(locks: AppLocks, task: Any, options: LockOptions, kept: KeptLock) -> bool:
    """Whether a restart of Redis has brought back a lock that is kept for a run that has ended.

    A stored outcome proves that the run has ended. If its outcome is not stored, or was lost in the
    same restart, nothing can prove it. Then the run has one ttl after the restart to come.
    """
    if not kept.since or not kept.holder.task_id:
        return False
    since_restart = locks.store.outlived(kept.key, kept.since)
    if since_restart is None:  # no restart is known since the lock was kept
        return False
    if kept.is_stored and result_readers(type(task), task.app) == "all":
        if is_finished(task, kept.holder.task_id):
            return True
        if since_restart <= options.lock_ttl or not _are_results_lost_too(locks, task, kept.key):
            return False
    return since_restart > options.lock_ttl


def _are_results_lost_too(locks: AppLocks, task: Any, key: str) -> bool:
    """Whether the results are in the Redis that has restarted, and it saves only snapshots."""
    run_id, _, _ = locks.store.server_of(key).partition("@")
    return run_id != "" and run_id == run_id_with_snapshots(task)


def release_if_orphaned(locks: AppLocks, task: Any, options: LockOptions, kept: KeptLock) -> bool:
    """Free a lock if it is kept for a run that has ended.

    Returns:
        Whether it was freed.
    """
    if not is_orphaned(locks, task, options, kept):
        return False
    task_id = kept.holder.task_id
    logger.info(
        "Released %s: it was still locked for task %s, which has finished, and Redis has "
        "restarted since",
        kept.key,
        task_id,
        extra=log_fields(task_name="", task_id=task_id, lock_key=kept.key),
    )
    return locks.store.cancel(kept.key, task_id, options.lock_min_hold_from_start)
