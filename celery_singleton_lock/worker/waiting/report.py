"""What a report to the store says about one lock. Callers have the mutex of :class:`Parking`."""

from __future__ import annotations

from typing import Any

from ...escaping import task_id_str
from ...locking.stores.base import ParkedRun
from .in_pool import InPool
from .parked_runs import ParkedRuns, Waiter

#: How many waiting runs of a lock the store knows. More than it can wake between two reports.
REPORTED = 10
#: With a ``lock_limit``, the store knows a further run for each free slot, up to so many in all.
MOST_REPORTED = 100


def make_report(key: str, parked: ParkedRuns, in_pool: InPool) -> tuple[list[ParkedRun], bool, int]:
    """Make the report that :class:`WaitReporter` sends for a lock, and note that in its line.

    Returns:
        The first runs that wait for it here; whether a run of this process is about to take it;
        and how many runs wait for it here in all.
    """
    # While a run that was handed this lock waits for a slot, leave it to other workers.
    waiters = [] if in_pool.lacks_slot(key) else parked.waiting_for(key)
    runs = [_as_parked(waiter.request) for waiter in to_report(waiters, in_pool)]
    # Earlier runs that are about to ask for a seat come first. Otherwise, the store would give
    # their seats to the runs that wait here.
    asking = map(_as_parked, in_pool.on_their_way_to_seats(key))
    ahead = sorted(waiter for waiter in asking if runs and waiter < runs[0])
    ahead += map(_as_parked, in_pool.with_turn(key))
    is_one_on_its_way = in_pool.is_one_on_its_way(key)
    if line := parked.lines.get(key):
        line.hand_overs, line.is_left_free = 0, is_one_on_its_way or bool(ahead)
    return sorted(ahead + runs), is_one_on_its_way, len(ahead) + len(waiters)


def to_report(waiters: list[Waiter], in_pool: InPool) -> list[Waiter]:
    """The runs of a line that the store gets to know: more than it can wake at once."""
    if in_pool.is_solo:  # while one run has the slot, a seat for the next one would be idle
        ends = (n for n, waiter in enumerate(waiters[:REPORTED], 1) if waiter.request.may_overlap)
        return waiters[: next(ends, REPORTED)]
    seats = max((waiter.request.terms.seats for waiter in waiters[:2]), default=0)
    at_once = min(seats, max(0, in_pool.free_slots))
    return waiters[: min(REPORTED + at_once, MOST_REPORTED)]


def _as_parked(request: Any) -> ParkedRun:
    """A run as the store knows it while it waits."""
    delivery, task_id = request.delivery, task_id_str(request.id)
    number = request.waiting.place or delivery.number
    return ParkedRun(number, delivery.owner_token, task_id, request.call_fingerprint)
