"""Keeps a run from being dropped as the duplicate of a call that has been revoked.

As a rule, ``delay()`` has seen to that. But it cannot while the store is down, and for a call that
is always published, such as one with a task id of its own, it knows only its own process's revokes.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from ..locking.stores.base import Acquisition
from ..publishing.revoked import is_revoked
from .requeue import try_requeue
from .run import Run
from .store_access import acquire, call_store


def pass_revoked_holder(run: Run, answer: Acquisition) -> Acquisition:
    """If the holder is revoked, take its reservation, or else have the run wait for it.

    Returns the store's last answer.
    """
    if not _may_be_dropped(run, answer):
        return answer
    locks = run.locks
    if locks.shared.status.has_unsent_revokes:  # the holder may be among them, so ask again later
        waiting = run.waiting.with_outage_requeue()
        try_requeue(run, run.requeue_countdown, waiting, locks.not_ready())
    holder = answer.holder
    is_running = bool(holder.fencing_token) and not answer.is_kept
    if not is_revoked(locks, holder, is_running):
        return answer
    min_hold = run.options.lock_min_hold_from_start
    call_store(run, partial(locks.store.cancel, run.key, holder.task_id, min_hold))
    run.waiting = replace(run.waiting, requeues=run.waiting.requeues + 1)  # so it is not skipped
    return acquire(run, answer.place)


def _may_be_dropped(run: Run, answer: Acquisition) -> bool:
    """Whether the task deduplicates its calls, and its policy may drop this run for the holder."""
    options = run.options
    if answer.is_acquired or run.must_not_be_skipped:
        return False
    if options.lock_scope != "one_in_total":
        return False
    if callable(options.on_conflict):
        return answer.is_same_call
    return bool(answer.holder.task_id) and options.policy.drops_duplicates
