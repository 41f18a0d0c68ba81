"""Keeps the equal calls that have piled up in an outage from running one after the other.

Once a run has been requeued, it is normally never skipped. But while the store is down, every run
is requeued, so those that only an outage has delayed are checked for duplicates here.
"""

from __future__ import annotations

import time
from typing import NamedTuple

from ..callers.result_backend import result_readers
from ..errors import Holder
from ..locking.stores.base import Acquisition
from ..messages.headers import Waiting
from .finishing import is_about_to_release
from .paused import first_equal_call
from .run import Run
from .store_access import is_with_itself


class EqualCall(NamedTuple):
    """Where there is an equal call that does a run's work. By default there is none.

    Attributes:
        is_holder: Whether it holds the lock.
        waiting_call: The call, if it is waiting for the lock.
    """

    is_holder: bool = False
    waiting_call: Holder | None = None


def find_equal_call(run: Run, answer: Acquisition) -> EqualCall:
    """The call of which a run is a duplicate, if only an outage has delayed the run.

    A holder with other arguments is no reason to skip: without the outage, the two might never
    have collided. Nor is one that may have finished without releasing its lock. In both cases, the
    first of the equal calls waits, and the others are its duplicates.
    """
    is_broadcast = not run.delivery.is_alone
    if run.must_not_be_skipped or is_with_itself(run, answer) or is_broadcast:
        return EqualCall()
    if answer.is_same_call and not _may_have_ended_in_outage(run, answer):
        return EqualCall(is_holder=True)
    if answer.is_paused:
        return EqualCall()  # resolve() has already looked for an equal call in the pause
    return EqualCall(waiting_call=first_equal_call(run))


def _may_have_ended_in_outage(run: Run, answer: Acquisition) -> bool:
    """Whether the holder may have finished during the outage, and could not release its lock."""
    if is_about_to_release(run, answer):
        return True
    can_read_results = result_readers(type(run.task), run.task.app) == "all"
    has_readable_result = can_read_results and not run.is_result_ignored
    if answer.is_kept or has_readable_result:
        return False  # it has released the lock, or its result would have been found above
    # Without a result, only a renewal after the start of the outage shows that it still runs.
    ttl_left = answer.look_in
    renewed_at = time.time() - (run.options.lock_ttl - ttl_left)
    outage_began_at = Waiting.from_headers(run.headers).away_since or 0.0
    return renewed_at < outage_began_at
