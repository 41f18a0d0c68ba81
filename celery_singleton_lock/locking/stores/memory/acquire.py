"""What happens when a run asks for a lock, as in acquire.lua."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from ....errors import Holder
from ..base import (
    NEWEST_LIVES,
    NO_HOLDER,
    UNSTORED,
    Acquisition,
    Attempt,
    Generation,
    LockRequest,
    is_same_call,
)
from ..constants import is_same_task_id
from ..terms import seats_in
from .admission import Admission
from .entries import NOBODY, Entries, Entry, as_holder, is_newer, is_with_itself
from .hand_over import HandOver
from .history import History
from .lines import StoredLines
from .successes import covering_success


@dataclass
class Acquirer:
    """Grants a lock to a run that asks for it, or refuses it. It has no data of its own."""

    _clock: Callable[[], float]
    _entries: Entries
    _lines: StoredLines
    _admission: Admission
    _history: History
    _hand_over: HandOver
    _epoch: str

    def acquire(self, request: LockRequest) -> Acquisition:
        """Take the lock if it is this run's turn; else join its line, if the run asks for a place.

        The run's reservation is deleted if it gets the lock, and prolonged if it is refused.
        """
        key = request.key
        is_in_use = key in self._entries.by_key or key in self._lines.by_key
        refusal = partial(self._admission.refusal, key, request.owner_token)
        if request.is_plain and not is_in_use and not refusal():  # the usual case
            return Acquisition(True, self._take(None, request, self._clock()).holder, self._epoch)
        own = self._entries.of_owner(key, request.owner_token)
        is_started_again = own and not own.heir and own.holder.pid != request.claimant.pid
        if own and own.heir and refusal():
            self._hand_over.free(key, own)  # a pause began after the hand-over, or a rate fell
        elif own and is_started_again and self._admission.rate_wait(key, request.owner_token):
            self._hand_over.free(key, own)  # it needs another start
        request = self._as_of_now(request)
        if success := self._done_by(request):
            self._withdraw(key, request.owner_token)
            return Acquisition(False, success, is_done=True)
        answer = self._take_or_refuse(request)
        if not (answer.is_acquired or answer.is_paused):
            answer = answer._replace(pause=self._admission.find_pause(key))
        if request.generation:
            answer = self._note_generation(request, request.generation, answer)
        self._hand_over.settle_seats(key)
        reserved = request.reserved
        task_id = request.claimant.task_id
        ours = self._entries.kept_for(reserved.key, task_id) if reserved else None
        if reserved and ours and answer.is_acquired:
            del self._entries.by_key[reserved.key]
        elif reserved and ours:
            ours.expires_at = self._clock() + reserved.seconds
        return answer

    def _as_of_now(self, request: LockRequest) -> LockRequest:
        """The request with the run's current place, which it may take from an earlier delivery.

        A generation that is 0 or in the future becomes now.
        """
        generation = request.generation
        now_us = int(self._clock() * 1_000_000)
        if generation and not 0 < generation.number <= now_us:
            generation = generation._replace(number=now_us)
        return request._replace(place=self._lines.own_place(request), generation=generation)

    def _done_by(self, request: LockRequest) -> Holder | None:
        """The equal call that has done the run's work, or ``NO_HOLDER`` if a copy of it has."""
        claimant = request.claimant
        if self._entries.held_by(request.key, request.owner_token):
            return None
        if request.mark and self._history.marks.get(request.mark.key, 0.0) > self._clock():
            return NO_HOLDER
        if isinstance(claimant, Attempt) and claimant.window:
            return covering_success(self._entries, claimant.window)
        return None

    def _withdraw(self, key: str, owner_token: str) -> None:
        """Have a run leave the line. A lock that was handed to it goes to the next run."""
        self._lines.leave(key, owner_token)
        if handed := self._entries.of_owner(key, owner_token):
            self._hand_over.free(key, handed)
        self._hand_over.settle_seats(key)

    def _take_or_refuse(self, request: LockRequest) -> Acquisition:
        """Take the lock if it is the asking run's turn. Else join its line."""
        now = self._clock()
        key, owner_token, ttl, claimant, place, _, generation, _ = request
        newest = self._history.newest.get((key, generation.task_name)) if generation else None
        is_ours = self._entries.held_by(key, owner_token) is not None
        if newest and generation and is_newer(newest[0], generation, now) and not is_ours:
            return self._lines.join(request, Acquisition(False, newest[1], is_superseded=True))
        held = self._own_entry(request) or self._entry_in_the_way(request)
        may_take_it = held is None or held.is_for(owner_token, claimant, generation, now)
        # Only a new grant needs admission. If another run has the lock, the refusal names that run.
        if may_take_it and (refusal := self._admission.refusal(key, owner_token)):
            if refusal.is_rate_limited and held and held.is_kept and held.hold:
                held.hold = refusal.look_in + ttl  # it must not expire while the retry waits
                held.expires_at = now + held.hold
            return self._lines.join(request, refusal)
        if held is None:
            queued, is_anybody_queued = self._lines.next_in_line(key, place, seats_in(owner_token))
            if queued:
                is_same = is_same_call(claimant.call, queued.claimant.call)
                look_in = queued.lapses_at - now
                answer = Acquisition(False, queued.holder, look_in=look_in, is_same_call=is_same)
                return self._lines.join(request, answer)
            self._lines.count_served(key, is_anybody_queued)
        # Our own lock, from another process: a new execution, which gets a new fencing token.
        is_new_execution = held is not None and is_ours and held.holder.pid != claimant.pid
        if held is None or may_take_it or is_new_execution:
            held = self._take(held, request, now)
        if held.owner_token != owner_token:
            return self._refusal(held, request, now)
        held.expires_at = now + ttl
        return Acquisition(True, held.holder, self._epoch)

    def _own_entry(self, request: LockRequest) -> Entry | None:
        """The entry that the run has by its owner token, or the seat that its task id has.

        A task id has one seat at most, so that two copies of a message never run side by side (R5).
        """
        key = request.key
        task_id = request.claimant.task_id
        limit = seats_in(request.owner_token)
        own = self._entries.of_owner(key, request.owner_token)
        of_task = self._entries.find_seat(key, task_id)
        if own and own.heir and limit and not self._admission.has_room(key, limit, runs=0):
            self._entries.remove(key, own)  # an operator has lowered the limit since the hand-over
            own = None
        holds_own_seat = own and not own.heir
        if of_task is None or holds_own_seat:
            return own
        if of_task.is_kept and not of_task.hold and of_task.is_of_other_call(request.claimant):
            return own  # only a minimum hold keeps that seat, so this call may have another one
        if own:  # it was handed to this run, but a copy of the run has taken another seat
            self._entries.remove(key, own)
        if of_task.is_kept and not self._admission.has_room(key, limit, runs=0):
            # The retry has a lower limit than the attempt before it. It has to wait like any run.
            self._entries.remove(key, of_task)
            return None
        return of_task

    def _entry_in_the_way(self, request: LockRequest) -> Entry | None:
        """Serve the runs that are earlier in line, and return an entry that keeps this run out."""
        key = request.key
        place = request.place
        limit = seats_in(request.owner_token)
        is_first = self._hand_over.serve_line(key, place, limit)
        lock = self._entries.lock(key)
        if lock is None or not lock.seats:
            return lock
        if own := self._entries.of_owner(key, request.owner_token):
            return own  # its process had put it in line
        number = place.number if place and place.number else math.inf
        if is_first and self._hand_over.may_sit(key, lock, request.owner_token, number):
            return None
        if self._admission.has_room(key, limit) and self._admission.refusal(
            key, request.owner_token
        ):
            return None  # only a pause or a rate keeps the line from a free seat
        return self._entries.ending_soon(key) or lock.seats[0]

    def _refusal(self, held: Entry, request: LockRequest, now: float) -> Acquisition:
        """The answer to a run that finds another run's entry. The run may join the line."""
        claimant = request.claimant
        if held.owner_token != NOBODY and is_same_task_id(held.holder.task_id, claimant.task_id):
            held.has_seen_copy = True  # so the holder's success leaves a mark
        answer = Acquisition(
            False,
            held.holder,
            look_in=min(entry.expires_at for entry in (held, *self._entries.of(request.key))) - now,
            is_kept=held.is_kept,
            is_holder_queued=held.is_kept and held.hold > 0,
            is_same_call=is_same_call(claimant.call, held.call),
            is_stored=not held.call.startswith(UNSTORED),
        )
        return self._lines.join(request, answer)

    def _take(self, held: Entry | None, request: LockRequest, now: float) -> Entry:
        """Give the asking run an entry, with a new fencing token, and have it leave the line.

        ``held`` is the entry that the new one replaces; ``None`` if the lock or a seat was free.
        """
        key, owner_token, ttl, claimant, *_ = request
        self._lines.leave(key, owner_token)
        self._admission.count_start(key, owner_token)
        # A retry keeps the time at which its first attempt took the lock. A fencing token of 0
        # means that no run has had the lock yet: it was reserved or handed over.
        since = held.holder.since if held and held.holder.fencing_token else now
        message = ""
        if isinstance(claimant, Attempt):
            message = claimant.message
            if 0 < claimant.period <= now - since:
                since = now
        holder = as_holder(claimant, since, self._history.next_fencing_token(now))
        new = Entry(
            owner_token,
            now + ttl,
            holder,
            call=claimant.call,
            made_for=owner_token,
            message=message,
        )
        if held is None:
            return self._entries.add(key, new)
        new.has_seen_copy = held.has_seen_copy and held.owner_token == owner_token
        return self._entries.add(key, new, self._entries.remove(key, held))

    def _note_generation(
        self, request: LockRequest, generation: Generation, answer: Acquisition
    ) -> Acquisition:
        """Under "rerun", record how new the asking run is, and add that to the answer.

        A run that got the lock supersedes older runs of its task from now on. A refused run is
        noted to get the lock next if it is the newest, unless the holder has its own task id.
        """
        key = request.key
        claimant = request.claimant
        answer = answer._replace(generation=generation.number)
        held = self._entries.lock(key)
        if answer.is_acquired and held:
            newest = generation.number, answer.holder, self._clock() + NEWEST_LIVES
            self._history.newest[key, generation.task_name] = newest
            return answer
        if answer.is_superseded or is_with_itself(claimant, answer):
            return answer
        is_newest = held is None or held.note_as_next(claimant, generation, self._clock())
        return answer._replace(is_newest=is_newest)
