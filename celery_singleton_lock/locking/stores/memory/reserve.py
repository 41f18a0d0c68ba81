"""How a lock is reserved for a run that is about to be published, and how that is cancelled."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from ....errors import Holder
from ..base import UNSTORED, UNSURE, Claimant, Place, Reservation, is_same_call
from ..calls import QueuedCall
from .entries import NOBODY, Entries, Entry, as_holder, min_hold_left
from .hand_over import HandOver
from .lines import StoredLines
from .successes import covering_success


@dataclass
class Reserver:
    """Keeps locks for runs that are in their queue. It has no data of its own."""

    _clock: Callable[[], float]
    _entries: Entries
    _lines: StoredLines
    _hand_over: HandOver

    def reserve(self, key: str, claimant: Claimant, seconds: float) -> Reservation:
        """Reserve a free lock for a run that is about to be published, for ``seconds``.

        A run that waits in line comes first. Asking again with the same task id renews the time.
        """
        if isinstance(claimant, QueuedCall) and claimant.own_key:
            if repeat := self._refusal_as_repeat(key, claimant):
                return repeat
            key = self._choose_key(key, claimant)
            if claimant.leaves_lock_free and key == claimant.own_key:
                self.cancel(key, claimant.unfit_twin)
            return self._reserve(key, claimant, seconds)._replace(key=key)
        return self._reserve(key, claimant, seconds)

    def _refusal_as_repeat(self, key: str, call: QueuedCall) -> Reservation | None:
        """The answer if an equal call has succeeded, unless this one has a reservation already."""
        is_reserved = any(self._entries.kept_for(own, call.task_id) for own in (call.own_key, key))
        if call.window is None or is_reserved:
            return None
        success = covering_success(self._entries, call.window)
        if success is None:
            return None
        return Reservation(False, success, is_same_call=True, is_over=True, key=call.window.key)

    def _choose_key(self, key: str, call: QueuedCall) -> str:
        """The key to reserve, or to be refused: the lock's, or the call's own."""
        for own in (call.own_key, key):
            if self._entries.kept_for(own, call.task_id):
                return own
        if refusal := self._refusal(key, call):
            is_fit = refusal.holder.task_id not in ("", call.unfit_holder)
            is_covered = refusal.is_same_call or call.yields_to_any
            return key if is_fit and is_covered else call.own_key
        if call.leaves_lock_free:
            return call.own_key
        twin = self._entries.lock(call.own_key)
        return call.own_key if twin and twin.holder.task_id != call.unfit_twin else key

    def _reserve(self, key: str, claimant: Claimant, seconds: float) -> Reservation:
        if refusal := self._refusal(key, claimant):
            return refusal
        now = self._clock()
        held = self._entries.lock(key)
        if held is None:
            _, is_anybody_queued = self._lines.next_in_line(key)
            self._lines.count_served(key, is_anybody_queued)
            held = self._entries.add(key, Entry(NOBODY, now, as_holder(claimant, now, 0)))
        held.hold = seconds
        held.expires_at = now + seconds
        held.call = claimant.call
        return Reservation(True, held.holder, is_same_call=True)

    def _refusal(self, key: str, claimant: Claimant) -> Reservation | None:
        """The answer if the key is another run's. A free lock goes to the first run in line."""
        held = self._entries.lock(key)
        if held is None:
            ahead, is_anybody_queued = self._lines.next_in_line(key)
            if ahead is None:
                return None
            if not self._hand_over.may_hand_to(key, ahead):
                return _naming(claimant, ahead.holder, ahead.claimant.call)
            held = self._hand_over.hand_to(key, ahead, is_anybody_queued)
        if held.seats:
            return _naming(claimant, held.seats[0].holder, "")._replace(is_running=True)
        if held.is_kept and held.holder.task_id == claimant.task_id:
            return None
        return _naming(claimant, held.holder, held.call)._replace(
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


def _naming(claimant: Claimant, holder: Holder, call: str) -> Reservation:
    """The answer to ``reserve`` if the lock is for ``holder``, whose call digest is ``call``."""
    return Reservation(
        False,
        holder,
        is_same_call=is_same_call(claimant.call, call),
        is_stored=UNSTORED not in call,
        is_sure=UNSURE not in call,
    )
