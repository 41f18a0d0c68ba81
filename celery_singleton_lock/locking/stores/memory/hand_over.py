"""How a lock or a seat that becomes free goes to the next run, as in release.lua."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

from ..base import ANNOUNCED_WITHIN, BRIEF_HOLD, FOLLOW_UP_FOR, FOR_DECK, HANDED_OVER_FOR, Place
from ..terms import seats_in
from .admission import Admission
from .entries import NOBODY, Entries, Entry, as_holder
from .lines import StandingPlace, StoredLines
from .wakeups import Wakeups


@dataclass
class HandOver:
    """Moves runs from a lock's line into its entries, and wakes them. It has no data of its own."""

    _clock: Callable[[], float]
    _entries: Entries
    _lines: StoredLines
    _admission: Admission
    _wakeups: Wakeups

    def free(self, key: str, entry: Entry) -> None:
        """Release the lock or a seat, and pass it on to the run that has waited for longest.

        That is a follower, the newest refused run of a task under "rerun", or the first run in
        line. If the latter is still in its queue, or the lock is paused, the lock is left free.
        """
        followers = self._entries.remove(key, entry)
        now = self._clock()
        if not followers and key not in self._lines.by_key:
            return
        if key in self._entries.by_key:  # other seats are left
            self.settle_seats(key)
            return
        ahead, is_anybody_queued = self._lines.next_in_line(key)
        follower = min(followers.values(), key=lambda follower: follower.since, default=None)
        # The number of a place is a time in µs. A follower has no priority.
        is_line_first = follower and ahead and ahead.number / 1_000_000 < follower.since
        if follower and not is_line_first:
            del followers[follower.generation.task_name]
            self._entries.by_key[key] = Entry(
                NOBODY,
                now + FOLLOW_UP_FOR,
                as_holder(follower.claimant, now, 0),
                hold=FOLLOW_UP_FOR,
                call=follower.claimant.call,
                next=followers,
                follows=follower.generation,
            )
        elif ahead and self.may_hand_to(key, ahead):
            was_brief = entry.owner_token != NOBODY and now - entry.holder.since < BRIEF_HOLD
            self.hand_to(key, ahead, is_anybody_queued, was_brief)
            self._entries.by_key[key].next = followers
            self.settle_seats(key)

    def keep(self, key: str, entry: Entry, until: float) -> None:
        """Keep an entry without its run. If that ends soon, announce it to the next run in line."""
        entry.owner_token = NOBODY
        entry.expires_at = until
        self.settle_seats(key)
        self.announce_expiry(key)

    def serve_line(self, key: str, asker: Place | None = None, limit: int = 0) -> bool:
        """Hand a free lock, or free seats, to the first runs in line, as long as they are awake.

        That ends before the asking run, which has this place and this limit. Returns whether no run
        is left before it.
        """
        while (lock := self._entries.lock(key)) is None or lock.seats:
            seats = lock.seats if lock else ()
            ahead, is_anybody_queued = self._lines.next_in_line(key, asker, limit)
            if ahead is None:
                return True
            fits = lock is None or self.may_sit(key, lock, ahead.owner_token, ahead.number)
            if own := next((seat for seat in seats if seat.made_for == ahead.owner_token), None):
                # Its process has reported it before learning that it was handed this seat.
                self._lines.move_up(key, ahead)
                if own.heir and own.expires_at - self._clock() < HANDED_OVER_FOR / 2:
                    own.expires_at = self._clock() + HANDED_OVER_FOR
                    self._wakeups.send(ahead.process_name, key, own.heir)
            elif self.may_hand_to(key, ahead) and fits:
                self.hand_to(key, ahead, is_anybody_queued)
            else:
                break
        return False

    def may_sit(self, key: str, guard: Entry, owner_token: str, number: float) -> bool:
        """Whether a run with this number in line may take a further seat."""
        return guard.lets_pass(number) and self._admission.has_room(key, seats_in(owner_token))

    def may_hand_to(self, key: str, ahead: StandingPlace) -> bool:
        """Whether the run is awake, and may start. If a rate allows that soon, announce it."""
        if not ahead.is_awake or self._admission.find_pause(key):
            return False
        wait = self._admission.rate_wait(key, ahead.owner_token)
        if (
            wait
            and wait.seconds <= ANNOUNCED_WITHIN
            and self._admission.is_news(key, ahead.name, wait)
        ):
            ahead.is_woken = True
            self._wakeups.send(ahead.process_name, key, f"+{math.ceil(wait.seconds * 1000)}")
        return not wait

    def settle_seats(self, key: str) -> None:
        """If the lock has seats, hand the free ones over, and announce the next to be free."""
        lock = self._entries.lock(key)
        if lock and lock.seats and not self.serve_line(key):
            self.announce_expiry(key)

    def announce_expiry(self, key: str) -> None:
        """If a kept entry expires soon, have the first run in line ask again at that time."""
        entry = self._entries.ending_soon(key)
        first = self._lines.first_awake(key) if entry else None
        if entry and first and entry.announced_to != first.name:
            entry.announced_to = first.name
            first.is_woken = True
            left_ms = max(0, math.ceil((entry.expires_at - self._clock()) * 1000))
            self._wakeups.send(first.process_name, key, f"+{left_ms}")

    def hand_to(
        self, key: str, ahead: StandingPlace, is_anybody_queued: bool, was_hold_brief: bool = False
    ) -> Entry:
        """Hand a free lock or seat to the waiting run ``ahead``, wake it, and return its entry.

        The run has :data:`HANDED_OVER_FOR` seconds to take the lock. If it is parked, its
        worker is notified, and that worker's other runs stay in line.
        """
        now = self._clock()
        holder = as_holder(ahead.claimant, now, 0)
        call = ahead.claimant.call
        heir = ahead.owner_token
        expires_at = now + HANDED_OVER_FOR
        held = Entry(NOBODY, expires_at, holder, call=call, heir=heir, made_for=heir)
        self._entries.add(key, held)
        self._lines.move_up(key, ahead)
        self._lines.count_served(key, is_anybody_queued)
        word = heir
        is_fast = was_hold_brief and _is_for_deck(ahead)
        if is_fast and (place := self._lines.first_awake(key)) and _is_for_deck(place):
            if place.name == ahead.name:
                word += f">{place.owner_token}"
            else:
                self._wakeups.send(place.process_name, key, f">{place.owner_token}")
        self._wakeups.send(ahead.process_name, key, word)
        return held


def _is_for_deck(place: StandingPlace) -> bool:
    return bool(place.process_name) and place.owner_token.startswith(FOR_DECK)
