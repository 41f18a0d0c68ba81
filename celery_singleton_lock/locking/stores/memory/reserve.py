"""How a lock is reserved for a run that is about to be published, and how that is cancelled."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from ....errors import Holder
from ..base import UNSTORED, UNSURE, Claimant, Place, Reservation, is_same_call
from .entries import NOBODY, Entries, Entry, as_holder, min_hold_left
from .hand_over import HandOver
from .lines import Lines


@dataclass
class Reserver:
    """Keeps locks for runs that are in their queue. It has no data of its own."""

    _clock: Callable[[], float]
    _entries: Entries
    _lines: Lines
    _hand_over: HandOver

    def reserve(self, key: str, claimant: Claimant, seconds: float) -> Reservation:
        """Reserve a free lock for a run that is about to be published, for ``seconds``.

        A run that waits in line comes first. Asking again with the same task id renews the time.
        """
        now = self._clock()
        held = self._entries.lock(key)
        if held is None:
            ahead, is_anybody_queued = self._lines.next_in_line(key)
            if ahead is None:
                self._lines.count_served(key, is_anybody_queued)
                held = Entry(NOBODY, now, as_holder(claimant, now, 0), call=claimant.call)
                self._entries.by_key[key] = held
            elif self._hand_over.may_hand_to(key, ahead):
                held = self._hand_over.hand_to(key, ahead, is_anybody_queued)
            else:
                return _refusal(claimant, ahead.holder, ahead.claimant.call)
        if held.seats:
            return _refusal(claimant, held.seats[0].holder, "")._replace(is_running=True)
        if held.is_kept and held.holder.task_id == claimant.task_id:
            held.hold, held.expires_at, held.call = seconds, now + seconds, claimant.call
            # Reserved; the holder is not running, and is this same call.
            return Reservation(True, held.holder, False, True)
        return _refusal(claimant, held.holder, held.call)._replace(
            is_running=held.owner_token != NOBODY, is_over=held.is_kept and not held.hold
        )

    def cancel(
        self, key: str, task_id: str, at_least_for: float = 0.0, place: Place | None = None
    ) -> bool:
        """Free a lock that is kept, or is to be kept, for this task id; False if there is none.

        The run also leaves ``place``. If it has had the lock before, ``at_least_for`` still
        applies.
        """
        standing = self._lines.at_number(key, place.number) if place else None
        if standing and standing.claimant.task_id == task_id:
            self._lines.leave(key, standing.owner_token)
        held = self._entries.kept_for(key, task_id)
        if held is None:
            was_follower = self._entries.forget_follower(key, task_id)
            self._hand_over.settle_seats(key)  # the run may have kept later runs from free seats
            return was_follower
        now = self._clock()
        keep = min_hold_left(at_least_for, held.holder.since, now)
        if keep > 0 and not held.is_reserved:
            held.hold = 0.0
            self._hand_over.keep(key, held, until=now + keep)
        else:
            self._hand_over.free(key, held)
        return True


def _refusal(claimant: Claimant, holder: Holder, call: str) -> Reservation:
    """The answer to ``reserve`` if the lock is for ``holder``, whose call digest is ``call``."""
    return Reservation(
        False,
        holder,
        is_same_call=is_same_call(claimant.call, call),
        is_stored=UNSTORED not in call,
        is_sure=UNSURE not in call,
    )
