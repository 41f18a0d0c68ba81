"""How long a run will wait in line, where a rate, a minimum hold or a pause decides that.

Nobody knows how long a body takes, so a line that only waits for bodies gets no estimate.
"""

from __future__ import annotations

from typing import NamedTuple

from ..locking.stores.limits import RateUse
from ..locking.stores.terms import UNLIMITED
from .descriptions import age, precise_span
from .snapshots import LockSnapshot


class Wait(NamedTuple):
    """Seconds until a run starts.

    Attributes:
        least: It does not start earlier, unless runs ahead of it leave the line.
        most: It starts by then if workers keep up; ``None`` if that depends on the unknown.
    """

    least: float
    most: float | None

    def __str__(self) -> str:
        least = precise_span(self.least)
        if self.most is None:
            return f"at least {least}"
        most = precise_span(self.most)
        return f"about {most}" if self.least >= 0.9 * self.most else f"about {least} to {most}"


def expected_wait(status: LockSnapshot, ahead: int) -> Wait | None:
    """The wait of a run with so many others ahead of it; ``None`` if nothing is known."""
    waits = [_for_rate(use, ahead) for use in status.rates]
    if waits and status.is_full:  # it also waits for bodies to end
        waits.append(Wait(0.0, None))
    waits.append(_for_minimum_hold(status, ahead))
    least = max(wait.least for wait in waits)
    known = [wait.most for wait in waits if wait.most is not None]
    most = max(known) if len(known) == len(waits) else None
    for override in status.overrides:  # other numbers apply after its end
        if override.seconds_left < (most or least):
            least = min(least, override.seconds_left)
            most = None
    if status.pause:
        least = max(least, status.pause.ttl_left or 0.0)
        most = None
    return Wait(round(least, 3), most and round(most, 3)) if least or most else None


def describe_last(status: LockSnapshot) -> str:
    """The wait of the last run in line, in a sentence; empty if that is unknown."""
    wait = expected_wait(status, status.waiting - 1) if status.waiting else None
    return f"Expected wait for the last task in line: {wait}" if wait else ""


def _for_rate(use: RateUse, ahead: int) -> Wait:
    """Each start takes the place of one that has left the period, and we know only the next one."""
    starts, period = use.rate
    used = min(use.used, starts)
    periods, rank = divmod(ahead - (starts - used), starts)
    if periods < 0:
        return Wait(0.0, 0.0)
    least = use.next_in if rank < used else period
    most = use.next_in if use.next_in and rank == 0 else period
    return Wait(periods * period + least, periods * period + most)


def _for_minimum_hold(status: LockSnapshot, ahead: int) -> Wait:
    """With ``lock_min_hold_from_start``, each seat serves one run in that time at most."""
    hold = min((task.lock_min_hold_from_start for task in status.tasks), default=0.0)
    if not hold or status.limit in (0, UNLIMITED):
        return Wait(0.0, 0.0)
    left = sorted(max(0.0, hold - age(holder.since)) for holder in status.holders)
    rounds, rank = divmod(ahead, status.limit)
    least = rounds * hold + ([0.0] * status.limit + left)[-status.limit :][rank]
    # Only a seat that is kept after its run shows that bodies take less than the hold.
    is_paced = 0.0 not in left and any(holder.state == "kept" for holder in status.holders)
    return Wait(least, least if is_paced else None)
