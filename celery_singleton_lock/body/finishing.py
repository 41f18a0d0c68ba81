"""Whether the holder of a lock has finished, and will release it in a moment.

Celery stores the result, and publishes the next steps, before it calls the hook that releases the
lock. A run that comes in between waits for the release, instead of being skipped.
"""

from __future__ import annotations

import time
from typing import NamedTuple

from ..callers.result_backend import has_body_ended, is_finished
from ..celery_glue.state import StateKey
from ..errors import Holder
from ..locking.stores.base import Acquisition
from .run import Run
from .store_access import is_with_itself

#: Calls that a parent sends within this many seconds count as one burst.
BURST_LENGTH = 0.5


class _TimedOutWait(NamedTuple):
    """A call that waited briefly for a holder to release its lock, which the holder did not do."""

    parent_id: str | None = None
    published_at: float = 0.0
    holder_fencing_token: int | None = None


#: The last one of each task, so that similar calls do not wait in vain too.
_LAST_TIMED_OUT = StateKey(_TimedOutWait)


def is_about_to_release(run: Run, answer: Acquisition) -> bool:
    """Whether the holder in ``answer`` will release the lock in a moment."""
    if run.options.policy.latest_wins or answer.is_kept or is_with_itself(run, answer):
        return False
    return may_release_soon(run, answer.holder, answer.is_stored)


def may_release_soon(run: Run, holder: Holder, is_stored: bool) -> bool:
    """Whether a holder has stored its result, or is this run's parent and may be ending.

    This may read the result backend, except with ``on_conflict="wait"``, or if the run ignores
    its result and ``is_stored`` says that the lock's holder does too.
    """
    if not holder.task_id or not holder.fencing_token:
        return False  # it is a manual lock, or has not started
    if holder.task_id == run.waiting.joined:
        return False  # this run waits for the holder's outcome, and not for the lock
    parent_id, _ = run.parents
    timed_out = _LAST_TIMED_OUT.get(run.task)
    is_parent = parent_id is not None and holder.task_id == str(parent_id)
    if is_parent and not _is_from_same_burst(run, timed_out):
        return True  # a parent that sends a call is usually about to end, as in a chain
    if run.options.is_workflow and timed_out.holder_fencing_token == holder.fencing_token:
        # An earlier call has waited in vain for this very holder. A workflow holds its lock long
        # after its first task has stored a result.
        return False
    if not is_stored and run.is_result_ignored:
        return False
    return run.options.on_conflict != "wait" and is_finished(run.task, holder.task_id)


def is_only_in_hooks(run: Run, holder: Holder) -> bool:
    """Whether a holder has stored its outcome, and nothing but its hooks keeps it from leaving."""
    held_for = max(0.0, time.time() + run.locks.clock_ahead - holder.since)  # clocks differ
    if run.options.is_workflow or held_for < run.options.lock_min_hold_from_start:
        return False
    return bool(holder.task_id) and has_body_ended(run.task, holder.task_id)


def note_timeout(run: Run, holder: Holder) -> None:
    """Remember that this run has waited in vain for the holder's release."""
    parent_id, _ = run.parents
    _LAST_TIMED_OUT.set(
        run.task, _TimedOutWait(parent_id, run.delivery.published_at, holder.fencing_token)
    )


def _is_from_same_burst(run: Run, timed_out: _TimedOutWait) -> bool:
    """Whether one parent has sent this call and the one that timed out, at the same moment.

    A parent may send thousands of calls and keep running. Only one of them should wait for it.
    """
    parent_id, _ = run.parents
    burst_ends_at = timed_out.published_at + BURST_LENGTH
    return parent_id == timed_out.parent_id and 0 < run.delivery.published_at < burst_ends_at
