"""Locks in this process's memory, for tests and eager mode. Also the specification in Python.

These locks exclude threads and greenlets of one process from each other, but not other processes.
"""

from __future__ import annotations

import math
import time
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace
from typing import Any

from ...errors import Holder
from ...mutexes import Bell, new_mutex
from ..keys import lock_told_by, wildcard_of
from .base import (
    ANNOUNCED_WITHIN,
    FOLLOW_UP_FOR,
    HANDED_OVER_FOR,
    NEWEST_LIVES,
    NO_HOLDER,
    PLACE_LIVES,
    UNSTORED,
    UNSURE,
    Acquisition,
    Attempt,
    Claim,
    Claimant,
    Generation,
    LockRequest,
    LockStatus,
    Mark,
    Parked,
    Place,
    Reservation,
    Seat,
    Waiter,
    is_same_call,
    limit_in,
)
from .memory_entries import (
    GUARD,
    NOBODY,
    Entry,
    Follower,
    as_holder,
    has_room,
    is_newer,
    is_with_itself,
    left_of,
)
from .memory_lines import MemoryLines, StandingPlace
from .operations import Operation, Record, RunsOperations

#: Minimum seconds between two sweeps. The more entries there are, the longer the pause, so that
#: sweeps meet at most so many entries per second. That takes a small part of one CPU.
SWEEP_EVERY = 1.0
SWEPT_PER_SECOND = 100_000


class MemoryStore(MemoryLines, RunsOperations):
    """A store for one process.

    Args:
        clock: Returns seconds since the epoch, in place of a server's clock: for expiry, ``since``
            and fencing tokens.
    """

    is_shared_between_processes = False
    knows_limits = True
    knows_wildcards = True

    def __init__(self, clock: Callable[[], float] = time.time) -> None:
        super().__init__(clock)
        self._locks: dict[str, Entry] = {}
        #: Lock key, task name → the newest of its runs that has had the lock; when to forget it.
        self._newest: dict[tuple[str, str], tuple[int, Holder, float]] = {}
        #: Lock key → who has paused it; until when.
        self._pauses: dict[str, tuple[Holder, float]] = {}
        #: Key of a mark → when it lapses.
        self._marks: dict[str, float] = {}
        #: Key of an operation → the data of its feature.
        self._records: dict[str, Record] = {}
        #: Name of a process → lock keys, and the owner tokens of the runs that they were handed to.
        self._calls: defaultdict[str, deque[tuple[str, str]]] = defaultdict(deque)
        self._sweep_at = 0.0
        self._last_fencing_token = 0
        self._epoch = 1
        self._mutex = new_mutex()
        #: One for each thread that waits until a lock is handed over.
        self._bells: set[Bell] = set()

    @classmethod
    def from_url(cls, url: str) -> MemoryStore:
        """A new, empty store: ``memory://`` has no options."""
        if url != "memory://":
            raise ValueError("memory:// takes no host, path or options")
        return cls()

    def acquire(self, request: LockRequest) -> Acquisition:
        """Take the lock if it is this run's turn; else join its line, if the run asks for a place.

        The run's reservation is deleted if it gets the lock, and prolonged if it is refused.
        """
        with self._mutex:
            self._sweep()
            key, is_plain = request.key, not any(request[5:])  # no reservation, generation or mark
            if is_plain and not (key in self._locks or key in self._lines or self._pauses):
                # As in acquire_free.lua: as a rule the lock is free, and no other run wants it.
                held = self._take(None, request, self._clock())
                return Acquisition(True, held.holder, str(self._epoch))
            own = self._entry_of(key, request.owner_token)
            if own and own.heir and self._pause_of(key):
                self._free(key, own)  # the pause began after the hand-over: see acquire.lua
            request = self._as_of_now(request)
            if request.mark and self._is_done(request, request.mark):
                return Acquisition(False, NO_HOLDER, is_done=True)
            answer = self._acquire(request)
            if self._pauses and not (answer.is_acquired or answer.is_paused):
                answer = answer._replace(pause=self._pause_of(key))
            if request.generation:
                answer = self._note_generation(request, request.generation, answer)
            self._settle_seats(key)
            reserved = request.reserved
            ours = reserved and self._kept_for(reserved.key, request.claimant.task_id)
            if reserved and ours and answer.is_acquired:
                del self._locks[reserved.key]
            elif reserved and ours:
                ours.expires_at = self._clock() + reserved.seconds
            return answer

    def await_turn(self, key: str, owner_token: str, seconds: float) -> None:
        """Sleep until this owner is woken, or is out of the line as after a hand-over."""

        def is_woken() -> bool:
            place = self._lines.get(key, {}).get(owner_token)
            return place is None or place.is_woken

        self._wait_until(is_woken, seconds)

    def park(self, parked: Sequence[Parked]) -> Collection[str]:
        """Have the runs that a worker holds back wait in line. Returns the keys of paused locks."""
        with self._mutex:
            for each in parked:
                self._park(each)
        return {each.key for each in parked if each.runs and self._pause_of(each.key)}

    def await_call(self, box: str, seconds: float) -> tuple[str, str] | None:
        """Sleep until a lock is handed to a run that the process ``box`` holds back.

        Returns the lock key and the run's owner token; ``None`` if no lock came in time.
        """
        self._wait_until(lambda: bool(self._calls.get(box)), seconds)
        with self._mutex:
            calls = self._calls.pop(box, None)
            if not calls:
                return None
            call = calls.popleft()
            if calls:
                self._calls[box] = calls
            return call

    def renew_many(self, claims: Sequence[Claim]) -> list[bool]:
        return [self._renew(claim) for claim in claims]

    def release(
        self,
        key: str,
        owner_token: str,
        at_least_for: float = 0.0,
        may_wait: bool = False,
        mark: Mark | None = None,
    ) -> bool:
        """Release the lock and leave its line. False if the lock was not this owner's any more.

        The lock is kept if it is promised to a retry, or until ``at_least_for`` is over. ``mark``
        records the run's success, if it is needed or a copy of the message has asked for the lock.
        """
        with self._mutex:
            self._leave(key, owner_token)
            held, now = self._entry_of(key, owner_token), self._clock()
            is_met = held is not None and held.is_met and held.owner_token == owner_token
            if mark and (mark.is_needed or is_met or limit_in(owner_token) > 1):
                self._marks[mark.key] = now + mark.seconds
            if held is None:
                self._settle_seats(key)  # the caller may have kept later runs from free seats
                return False
            keep = held.hold
            if at_least_for:
                keep = max(keep, left_of(at_least_for, held.holder.since, now))
            if keep > 0 and not held.heir:
                held.owner_token, held.expires_at = NOBODY, now + keep
                self._settle_seats(key)
                self._announce_expiry(key)
            else:
                self._free(key, held)
            return True

    def run_operation(self, operation: Operation, key: str, **args: str | int) -> Any:
        with self._mutex:
            self._sweep()
            now_ms, record = round(self._clock() * 1000), self._records.get(key)
            if record is None or record.expires_at_ms <= now_ms:
                record = self._records[key] = Record()
            return operation.in_memory(record, now_ms, **args)

    def decline(self, key: str, owner_token: str) -> bool:
        """Pass on a lock that was handed to this owner and is not taken yet; else return False."""
        with self._mutex:
            held = self._entry_of(key, owner_token)
            if held is None or held.heir != owner_token:
                return False
            self._free(key, held)
            return True

    def hold(self, key: str, owner_token: str, seconds: float) -> bool:
        with self._mutex:
            held = self._owned(key, owner_token)
            if held is not None:
                # release() then keeps the lock for so long, for the run's next attempt.
                held.hold = seconds
            return held is not None

    def reserve(self, key: str, claimant: Claimant, seconds: float) -> Reservation:
        """Reserve a free lock for a run that is about to be published, for ``seconds``.

        A run that waits in line comes first. Asking again with the same task id renews the time.
        """
        with self._mutex:
            self._sweep()
            now = self._clock()
            held = self._living(key)
            if held is None:
                ahead, is_anybody_queued = self._next_in_line(key)
                if ahead is None:
                    self._count_served(key, is_anybody_queued)
                    held = Entry(NOBODY, now, as_holder(claimant, now, 0), call=claimant.call)
                    self._locks[key] = held
                elif ahead.is_awake and not self._pause_of(key):
                    held = self._hand_over(key, ahead, is_anybody_queued)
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
        with self._mutex:
            standing = self._standing_at(key, place.number) if place else None
            if standing and standing.claimant.task_id == task_id:
                self._leave(key, standing.owner_token)
            held = self._kept_for(key, task_id)
            if held is None:
                was_follower = self._forget_follower(key, task_id)
                self._settle_seats(key)  # the run may have kept later runs from free seats
                return was_follower
            now = self._clock()
            keep = left_of(at_least_for, held.holder.since, now)
            if keep > 0 and not held.is_reserved:
                held.hold, held.expires_at = 0.0, now + keep
                self._settle_seats(key)
                self._announce_expiry(key)
            else:
                self._free(key, held)
            return True

    def restore(
        self, key: str, owner_token: str, ttl: float, holder: Holder, epoch: str, server: str = ""
    ) -> str | None:
        """Put back a lock if it is free and the store has lost its data since ``epoch``.

        Returns the epoch now; ``None`` if the lock is not this owner's afterwards.
        """
        with self._mutex:
            held, limit = self._entry_of(key, owner_token), limit_in(owner_token)
            fits = has_room(self._entries(key), limit) and not self._seat_of(key, holder.task_id)
            if held is None and epoch != str(self._epoch) and fits:
                held = self._enter(key, Entry(owner_token, math.inf, holder, made_for=owner_token))
                last = max(self._last_fencing_token, holder.fencing_token)
                self._last_fencing_token = last
            if held is None or held.owner_token != owner_token:
                return None
            held.expires_at = self._clock() + ttl
            return str(self._epoch)

    def grow_older(self, seconds: float) -> None:
        """For tests: pretend that time has passed, in which holders have renewed their locks."""
        with self._mutex:
            for held in self._locks.values():
                held.grow_older(seconds)
            self._pauses = {
                key: (holder, at - seconds) for key, (holder, at) in self._pauses.items()
            }
            self._marks = {key: at - seconds for key, at in self._marks.items()}
            self._newest = {
                key: (number, holder, at - seconds)
                for key, (number, holder, at) in self._newest.items()
            }

    def lose_data(self) -> None:
        """For tests: forget everything, like a server that comes back empty."""
        with self._mutex:
            self._locks.clear()
            self._lines.clear()
            self._served.clear()
            self._served_until.clear()
            self._newest.clear()
            self._pauses.clear()
            self._marks.clear()
            self._records.clear()
            self._calls.clear()
            self._last_fencing_token = 0
            self._epoch += 1

    def status(self, key: str) -> LockStatus:
        with self._mutex:
            entries, line = self._entries(key), self._lines.get(key, {})
            self._drop_lapsed(line)
            holder = entries[0].shown_at(self._clock()) if entries else None
            waiting = sum(each.count for each in line.values())
            return LockStatus(key, holder, waiting, self._pause_of(key))

    def seats(self, keys: Sequence[str]) -> list[list[Seat]]:
        with self._mutex:
            now, entries = self._clock(), tuple(map(self._entries, keys))
        return [[Seat(each.shown_at(now), each.limit) for each in found] for found in entries]

    def statuses(self, prefix: str) -> Iterator[LockStatus]:
        with self._mutex:
            keys = {*self._locks, *self._lines, *self._pauses}
            statuses = tuple(self.status(key) for key in keys if lock_told_by(key, prefix))
        return iter([each for each in statuses if each.holder or each.waiting or each.pause])

    def lines(self, keys: Sequence[str]) -> list[list[Waiter]]:
        with self._mutex:
            for key in keys:
                self._drop_lapsed(self._lines.get(key, {}))
            lines = [list(self._lines.get(key, {}).values()) for key in keys]
            found = [[each for place in line for each in place.waiters] for line in lines]
        return [sorted(line, key=lambda each: each.since) for line in found]

    def force_release(self, key: str, holder: Holder) -> bool:
        with self._mutex:
            held = next((each for each in self._entries(key) if each.holder == holder), None)
            if held is None:
                return False
            self._free(key, held)
            return True

    def pause(self, key: str, worker: str, pid: int, seconds: float) -> None:
        with self._mutex:
            now = self._clock()
            self._pauses[key] = Holder("", worker, pid, now, 0, state="paused"), now + seconds

    def resume(self, key: str) -> bool:
        with self._mutex:
            _, until = self._pauses.pop(key, (None, 0.0))
            was_paused = until > self._clock()
            if was_paused:
                self._serve_line(key)
            return was_paused

    def close(self) -> None:
        """Do nothing: there are no connections."""

    def __str__(self) -> str:
        return "memory://"

    def _wait_until(self, is_so: Callable[[], bool], seconds: float) -> None:
        """Wait until ``is_so()``, at most so long. It is checked whenever a lock is handed over."""
        bell, until = Bell(), time.monotonic() + seconds
        try:
            self._bells.add(bell)  # before the first look, so that no change is missed
            while not is_so() and (left := until - time.monotonic()) > 0:
                bell.wait(left)
        finally:
            self._bells.discard(bell)

    def _as_of_now(self, request: LockRequest) -> LockRequest:
        """The request with the run's current place, which it may take from an earlier delivery.

        A generation that is 0 or in the future becomes now.
        """
        generation, now_us = request.generation, int(self._clock() * 1_000_000)
        if generation and not 0 < generation.number <= now_us:
            generation = generation._replace(number=now_us)
        return request._replace(place=self._own_place(request), generation=generation)

    def _acquire(self, request: LockRequest) -> Acquisition:
        """Take the lock if it is the asking run's turn, as acquire.lua does. Else join its line."""
        now = self._clock()
        key, owner_token, ttl, claimant, place, _, generation, _ = request
        newest = generation and self._newest.get((key, generation.task_name))
        is_ours = self._owned(key, owner_token) is not None
        if newest and generation and is_newer(newest[0], generation, now) and not is_ours:
            return self._stand(request, Acquisition(False, newest[1], is_superseded=True))
        held = self._own_entry(request) or self._entry_in_the_way(request)
        if self._pauses and (refusal := self._refused_by_pause(request, held, now)):
            return refusal
        if held is None:
            limit, seats = limit_in(owner_token), self._entries(key)
            queued, is_anybody_queued = self._next_in_line(key, place, limit, seats)
            if queued:
                is_same = is_same_call(claimant.call, queued.claimant.call)
                look_in = queued.lapses_at - now
                answer = Acquisition(False, queued.holder, look_in=look_in, is_same_call=is_same)
                return self._stand(request, answer)
            self._count_served(key, is_anybody_queued)
        may_take_it = held is None or held.is_for(owner_token, claimant, generation, now)
        # Our own lock, from another process: a new execution, which gets a new fencing token.
        if held is None or may_take_it or (is_ours and held.holder.pid != claimant.pid):
            held = self._take(held, request, now)
        if held.owner_token != owner_token:
            return self._refused_by(held, request, now)
        held.expires_at = now + ttl
        return Acquisition(True, held.holder, str(self._epoch))

    def _own_entry(self, request: LockRequest) -> Entry | None:
        """The entry that the run has by its owner token, or the seat that its task id has.

        A task id has one seat at most, so that two copies of a message never run side by side (R5).
        """
        key, task_id, limit = request.key, request.claimant.task_id, limit_in(request.owner_token)
        own, of_task = self._entry_of(key, request.owner_token), self._seat_of(key, task_id)
        if of_task is None or (own and not own.heir):
            return own
        if of_task.is_kept and not of_task.hold and of_task.is_of_other_call(request.claimant):
            return own  # only a minimum hold keeps that seat, so this call may have another one
        if own:  # it was handed to this run, but a copy of the run has taken another seat
            self._remove(key, own)
        if of_task.is_kept and (limit == 1 or len(self._entries(key)) > limit):
            # The retry has a lower limit than the attempt before it. It has to wait like any run.
            self._remove(key, of_task)
            return None
        return of_task

    def _seat_of(self, key: str, task_id: str) -> Entry | None:
        """The seat that was last taken under this task id, and is still held or kept."""
        taken = (each for each in self._entries(key) if each.limit > 1 and not each.heir)
        own = (each for each in taken if each.holder.task_id == task_id != "")
        return max(own, key=lambda each: each.holder.fencing_token, default=None)

    def _entry_in_the_way(self, request: LockRequest) -> Entry | None:
        """Serve the runs that are earlier in line, and return an entry that keeps this run out."""
        key, place, limit = request.key, request.place, limit_in(request.owner_token)
        is_first = self._serve_line(key, place, limit)
        lock = self._living(key)
        if lock is None or not lock.seats:
            return lock
        if own := self._entry_of(key, request.owner_token):
            return own  # its process had put it in line
        if is_first and lock.admits(limit, place.number if place and place.number else math.inf):
            return None
        if has_room(lock.seats, limit) and self._pause_of(key):
            return None  # only the pause keeps the line from a free seat
        return self._ending(key) or lock.seats[0]

    def _refused_by(self, held: Entry, request: LockRequest, now: float) -> Acquisition:
        """The answer to a run that meets another run's entry. The run may join the line."""
        claimant = request.claimant
        if held.owner_token != NOBODY and held.holder.task_id == claimant.task_id != "":
            held.is_met = True  # by a copy of the holder's message, so its success leaves a mark
        answer = Acquisition(
            False,
            held.holder,
            look_in=min(each.expires_at for each in (held, *self._entries(request.key))) - now,
            is_kept=held.is_kept,
            is_holder_queued=held.is_kept and held.hold > 0,
            is_same_call=is_same_call(claimant.call, held.call),
        )
        return self._stand(request, answer)

    def _take(self, held: Entry | None, request: LockRequest, now: float) -> Entry:
        """Give the asking run an entry, with a new fencing token, and have it leave the line.

        ``held`` is the entry that the new one replaces; ``None`` if the lock or a seat was free.
        """
        key, owner_token, ttl, claimant, *_ = request
        self._leave(key, owner_token)
        self._last_fencing_token = max(self._last_fencing_token + 1, int(now * 1_000_000))
        # A retry keeps the time at which its first attempt took the lock. A fencing token of 0
        # means that no run has had the lock yet: it was reserved or handed over.
        since = held.holder.since if held and held.holder.fencing_token else now
        message = ""
        if isinstance(claimant, Attempt):
            message = claimant.message
            since = now if 0 < claimant.period <= now - since else since
        holder = as_holder(claimant, since, self._last_fencing_token)
        new = Entry(
            owner_token,
            now + ttl,
            holder,
            call=claimant.call,
            made_for=owner_token,
            message=message,
        )
        if held is None:
            return self._enter(key, new)
        new.is_met = held.is_met and held.owner_token == owner_token
        return self._enter(key, new, self._remove(key, held))

    def _enter(self, key: str, entry: Entry, followers: dict[str, Follower] | None = None) -> Entry:
        """Store an entry as the lock, or as one of its seats, and return it."""
        if entry.limit == 1:
            lock = self._locks[key] = entry
        else:
            lock = self._locks.setdefault(key, Entry(GUARD, math.inf, NO_HOLDER))
            lock.seats = sorted((*lock.seats, entry), key=lambda each: each.holder.since)
        if followers:
            lock.next = followers
        return entry

    def _remove(self, key: str, entry: Entry) -> dict[str, Follower]:
        """Delete an entry, and with the last seat its guard. Returns the lock's followers."""
        lock = self._locks.pop(key, entry)
        if lock is not entry:
            lock.seats = [each for each in lock.seats if each is not entry]
        if lock.seats:
            self._locks[key] = lock
        return lock.next

    def _refused_by_pause(
        self, request: LockRequest, held: Entry | None, now: float
    ) -> Acquisition | None:
        """The refusal if a pause keeps this run out, else ``None``. The run may join the line.

        A pause lets a run in that has the lock already. If the lock is another run's, this returns
        ``None``, so that the caller's refusal names that run.
        """
        key, owner_token, _, claimant, _, _, generation, _ = request
        pause = self._pause_of(key)
        is_for_us = held is None or held.is_for(owner_token, claimant, generation, now)
        if pause is None or not is_for_us:
            return None
        answer = Acquisition(False, pause, look_in=pause.ttl_left or 0.0, is_paused=True)
        return self._stand(request, answer)

    def _is_done(self, request: LockRequest, mark: Mark) -> bool:
        """Whether a copy of the run's message has succeeded.

        If so, the run leaves the line, and a lock that was handed to it goes to the next run.
        """
        key, owner_token = request.key, request.owner_token
        held = self._entry_of(key, owner_token)
        is_ours = held is not None and held.owner_token == owner_token
        if is_ours or self._marks.get(mark.key, 0.0) <= self._clock():
            return False
        self._leave(key, owner_token)
        if held is not None and held.heir == owner_token:
            self._free(key, held)
        self._settle_seats(key)
        return True

    def _note_generation(
        self, request: LockRequest, generation: Generation, answer: Acquisition
    ) -> Acquisition:
        """Under "rerun", record how new the asking run is, and add that to the answer.

        A run that got the lock supersedes older runs of its task from now on. A refused run is
        noted to get the lock next if it is the newest, unless the holder has its own task id.
        """
        key, claimant = request.key, request.claimant
        answer = answer._replace(generation=generation.number)
        held = self._living(key)
        if answer.is_acquired and held:
            until = self._clock() + NEWEST_LIVES
            self._newest[key, generation.task_name] = (generation.number, answer.holder, until)
            return answer
        if answer.is_superseded or is_with_itself(claimant, answer):
            return answer
        is_newest = held is None or held.note_as_next(claimant, generation, self._clock())
        return answer._replace(is_newest=is_newest)

    def _forget_follower(self, key: str, task_id: str) -> bool:
        """Under "rerun", forget that this task id gets the lock next. False if it was not noted."""
        held = self._living(key)
        waiting = held.next if held else {}
        names = [name for name, each in waiting.items() if each.claimant.task_id == task_id]
        for name in names:
            del waiting[name]
        return bool(names)

    def _kept_for(self, key: str, task_id: str) -> Entry | None:
        kept = (each for each in reversed(self._entries(key)) if each.is_kept)  # newest first
        return next((each for each in kept if each.holder.task_id == task_id), None)

    def _free(self, key: str, entry: Entry) -> None:
        """Release the lock or a seat, and pass it on to the run that has waited for longest.

        That is a follower, the newest refused run of a task under "rerun", or the first run in
        line. If the latter is still in its queue, or the lock is paused, the lock is left free.
        """
        followers, now = self._remove(key, entry), self._clock()
        if not followers and key not in self._lines:
            return
        if key in self._locks:  # other seats are left
            self._settle_seats(key)
            return
        ahead, is_anybody_queued = self._next_in_line(key)
        follower = min(followers.values(), key=lambda each: each.since, default=None)
        if follower and not (ahead and ahead.number / 1_000_000 < follower.since):
            # The number of a place is the time at which its run came, in µs.
            del followers[follower.generation.task_name]
            self._locks[key] = Entry(
                NOBODY,
                now + FOLLOW_UP_FOR,
                as_holder(follower.claimant, now, 0),
                hold=FOLLOW_UP_FOR,
                call=follower.claimant.call,
                next=followers,
                follows=follower.generation,
            )
        elif ahead and ahead.is_awake and not self._pause_of(key):
            self._hand_over(key, ahead, is_anybody_queued)
            self._locks[key].next = followers
            self._settle_seats(key)

    def _serve_line(self, key: str, asker: Place | None = None, limit: int = 1) -> bool:
        """Hand a free lock, or free seats, to the first runs in line, as long as they are awake.

        That ends before the asking run, which has this place and this limit. Returns whether no run
        is left before it.
        """
        while (lock := self._living(key)) is None or lock.seats:
            seats = lock.seats if lock else ()
            ahead, is_anybody_queued = self._next_in_line(key, asker, limit, seats)
            if ahead is None:
                return True
            fits = lock is None or lock.admits(limit_in(ahead.owner_token), ahead.number)
            if own := next((each for each in seats if each.made_for == ahead.owner_token), None):
                self._move_up(key, ahead)  # its process reported it before it heard of the seat
                if own.heir and own.expires_at - self._clock() < HANDED_OVER_FOR / 2:
                    own.expires_at = self._clock() + HANDED_OVER_FOR  # see fill_seats in guard.lua
                    self._wake(key, ahead, own.heir)
            elif fits and ahead.is_awake and not self._pause_of(key):
                self._hand_over(key, ahead, is_anybody_queued)
            else:
                break
        return False

    def _settle_seats(self, key: str) -> None:
        """If the lock has seats, hand the free ones over, and announce the next to be free."""
        lock = self._living(key)
        if lock and lock.seats and not self._serve_line(key):
            self._announce_expiry(key)

    def _ending(self, key: str) -> Entry | None:
        """The kept entry that expires first, if it does so within :data:`ANNOUNCED_WITHIN`."""
        soon = self._clock() + ANNOUNCED_WITHIN
        kept = (each for each in self._entries(key) if each.is_kept and each.expires_at <= soon)
        return min(kept, key=lambda each: each.expires_at, default=None)

    def _announce_expiry(self, key: str) -> None:
        """If a kept entry expires soon, have the first run in line ask again at that time."""
        entry = self._ending(key)
        first = self._first_awake(key) if entry else None
        if entry and first and entry.announced_to != first.name:
            entry.announced_to, first.is_woken = first.name, True
            left_ms = max(0, math.ceil((entry.expires_at - self._clock()) * 1000))
            self._wake(key, first, f"+{left_ms}")

    def _wake(self, key: str, place: StandingPlace, word: str) -> None:
        """Wake a waiting run. If a process holds it back, send ``word`` to that process."""
        if place.mailbox:
            self._calls[place.mailbox].append((key, word))
        for bell in tuple(self._bells):
            bell.ring()

    def _pause_of(self, key: str) -> Holder | None:
        """Who has paused the lock, or all locks of its name, with the seconds left."""
        pauses = (self._pauses.get(each, (None, 0.0)) for each in (wildcard_of(key), key))
        pause, until = max(pauses, key=lambda each: each[1])
        left = until - self._clock()
        return replace(pause, ttl_left=left) if pause and left > 0 else None

    def _hand_over(self, key: str, ahead: StandingPlace, is_anybody_queued: bool) -> Entry:
        """Hand a free lock or seat to the waiting run ``ahead``, wake it, and return its entry.

        The run has :data:`HANDED_OVER_FOR` seconds to take the lock. If a worker holds it back,
        that worker is notified, and its other runs stay in line.
        """
        now = self._clock()
        holder, call = as_holder(ahead.claimant, now, 0), ahead.claimant.call
        heir, expires_at = ahead.owner_token, now + HANDED_OVER_FOR
        held = Entry(NOBODY, expires_at, holder, call=call, heir=heir, made_for=heir)
        self._enter(key, held)
        self._move_up(key, ahead)
        self._count_served(key, is_anybody_queued)
        self._wake(key, ahead, heir)
        return held

    def _park(self, parked: Parked) -> None:
        """Replace a process's runs in a lock's line, and hand the lock on if it is free.

        A free lock stays free if another run of that process is about to take it.
        """
        self._leave(parked.key, parked.mailbox)
        self._stand_parked(parked, self._clock() + PLACE_LIVES)
        if not parked.runs:
            self._settle_seats(parked.key)  # these runs may have kept later ones from free seats
        elif not parked.is_one_on_its_way:
            self._serve_line(parked.key)
        self._announce_expiry(parked.key)

    def _sweep(self) -> None:
        """Forget lapsed entries if a sweep is due. The more remain, the later the next one."""
        now = self._clock()
        if now < self._sweep_at:
            return
        for key in list(self._locks):
            self._living(key)
        for line in self._lines.values():
            self._drop_lapsed(line)
        self._lines = {key: line for key, line in self._lines.items() if line}
        self._newest = {key: each for key, each in self._newest.items() if each[2] > now}
        for key in [key for key, until in self._served_until.items() if until <= now]:
            del self._served[key], self._served_until[key]
        self._marks = {key: until for key, until in self._marks.items() if until > now}
        self._pauses = {key: each for key, each in self._pauses.items() if each[1] > now}
        self._records = {
            key: each for key, each in self._records.items() if each.expires_at_ms > now * 1000
        }
        left = len(self._locks) + len(self._lines) + len(self._newest) + len(self._served)
        left += len(self._marks) + len(self._records)
        self._sweep_at = now + max(SWEEP_EVERY, left / SWEPT_PER_SECOND)

    def _renew(self, claim: Claim) -> bool:
        with self._mutex:
            held = self._owned(claim.key, claim.owner_token)
            if held is not None:
                held.expires_at = self._clock() + claim.ttl
                self._settle_seats(claim.key)
            return held is not None

    def _owned(self, key: str, owner_token: str) -> Entry | None:
        held = self._entry_of(key, owner_token)
        return None if held is None or held.heir else held

    def _entry_of(self, key: str, owner_token: str) -> Entry | None:
        """The lock or the seat that this owner holds, or was handed."""
        for each in self._entries(key):
            if owner_token in (each.owner_token, each.heir):
                return each
        return None

    def _entries(self, key: str) -> Sequence[Entry]:
        """The entry of each holder of the lock, the oldest first."""
        lock = self._living(key)
        return (lock.seats or (lock,)) if lock else ()

    def _living(self, key: str) -> Entry | None:
        """The lock's own entry; ``None`` if the lock is free. Expired entries are deleted."""
        held, now = self._locks.get(key), self._clock()
        if held is None:
            return None
        if held.seats:
            held.seats = [each for each in held.seats if each.expires_at > now]
        if held.expires_at <= now or (held.owner_token == GUARD and not held.seats):
            del self._locks[key]
            return None
        return held


def _refusal(claimant: Claimant, holder: Holder, call: str) -> Reservation:
    """The answer to ``reserve`` if the lock is for ``holder``, whose call digest is ``call``."""
    return Reservation(
        False,
        holder,
        is_same_call=is_same_call(claimant.call, call),
        is_stored=UNSTORED not in call,
        is_sure=UNSURE not in call,
    )
