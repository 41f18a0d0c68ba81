"""Who has each lock: its entry, and the entries of its seats."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

from ....errors import Holder
from ..base import (
    ANNOUNCED_WITHIN,
    CONTINUED,
    NO_HOLDER,
    Acquisition,
    Attempt,
    Claimant,
    Generation,
)
from ..constants import is_same_task_id
from ..terms import seats_in

#: The owner token of a lock that is kept after its release.
NOBODY = ""
#: The owner token of a lock that has seats.
GUARD = "*"


@dataclass
class Follower:
    """Under "rerun", the newest refused run of a task, for which the lock will be kept."""

    claimant: Claimant
    generation: Generation
    since: float


@dataclass(eq=False)
class Entry:
    """A lock or a seat that is not free: held, handed over to a waiting run, or kept for a task id.

    If a lock has seats, its own entry is their guard. That has only ``seats`` and ``next``.
    """

    owner_token: str
    expires_at: float
    holder: Holder
    #: Seconds that the lock is kept for a run that is to come, such as a retry; 0.0 if none is.
    hold: float = 0.0
    call: str = ""
    #: Under "rerun": task name → the newest of its runs that was refused. It gets the lock next.
    next: dict[str, Follower] = field(default_factory=dict)
    #: Under "rerun": the generation of the run that the lock is kept for now.
    follows: Generation | None = None
    #: The owner token that the lock was handed to, until that owner takes it.
    heir: str = ""
    #: Whether a copy of the holder's message has asked for the lock.
    has_seen_copy: bool = False
    #: The owner token that has taken the entry or was handed it. It stays after a release.
    made_for: str = ""
    #: Of a guard: the seats, the oldest first.
    seats: Sequence[Entry] = ()
    #: The run in line, or its process, that knows when this kept entry expires.
    announced_to: str = ""
    #: The message of the :class:`Attempt` that has taken the entry; empty for a plain claimant.
    message: str = ""
    #: Of a record of successes: when each call was due in µs, and its run; the last one first.
    successes: Sequence[tuple[int, Holder]] = ()

    @property
    def limit(self) -> int:
        """How many seats the holder allows. With 0, this entry is the whole lock."""
        return seats_in(self.made_for)

    def shown_at(self, now: float) -> Holder:
        """The holder as people see it, with state and ttl."""
        return replace(self.holder, state=self.state, ttl_left=self.expires_at - now)

    def lets_pass(self, number: float) -> bool:
        """Of a guard: whether a run with this number in line may take a free seat.

        A follower under "rerun" needs the whole lock, so later runs have to wait for it.
        """
        return all(number / 1_000_000 < follower.since for follower in self.next.values())

    @property
    def state(self) -> str:
        """The state that people see. Kept for a refused run under "rerun" is not "reserved"."""
        if self.owner_token != NOBODY:
            return "held"
        if self.heir:
            return "handed_over"
        return "reserved" if self.is_reserved and not self.follows else "kept"

    @property
    def is_kept(self) -> bool:
        """Whether the lock is only kept for a task id: no run holds it, and none was handed it."""
        return self.owner_token == NOBODY and not self.heir

    @property
    def is_reserved(self) -> bool:
        """Whether the lock is kept for a run that has never had it."""
        return self.is_kept and not self.holder.fencing_token

    def is_for(
        self, owner_token: str, claimant: Claimant, generation: Generation | None, now: float
    ) -> bool:
        """Whether this run may take the lock although it is not free.

        It may if the lock was handed to it, or is kept for its task id. Under "rerun", it also may
        if the lock is kept for a run of the same task that is not newer.
        """
        is_kept_for_id = self.is_kept and is_same_task_id(self.holder.task_id, claimant.task_id)
        is_kept_for_call = is_kept_for_id and not self.is_of_other_call(claimant)
        if self.heir == owner_token or is_kept_for_call:
            return True
        return generation is not None and self._follows(generation, now)

    def is_of_other_call(self, claimant: Claimant) -> bool:
        """Whether a claimant with the holder's task id is a new call, which only reuses that id."""
        if not (isinstance(claimant, Attempt) and self.message):
            return False
        return claimant.message not in (CONTINUED, self.message)

    def _follows(self, generation: Generation, now: float) -> bool:
        """Under "rerun": whether the lock is kept for a run of this task that is not newer."""
        kept_for = self.follows if self.is_kept else None
        if not kept_for or kept_for.task_name != generation.task_name:
            return False
        return not is_newer(kept_for.number, generation, now)

    def grow_older(self, seconds: float) -> None:
        """For tests: pretend that time has passed. A held lock counts as renewed meanwhile."""
        self.holder = replace(self.holder, since=self.holder.since - seconds)
        if self.owner_token == NOBODY:
            self.expires_at -= seconds
        for seat in self.seats:
            seat.grow_older(seconds)
        self.successes = [
            (due_us - round(seconds * 1_000_000), replace(run, since=run.since - seconds))
            for due_us, run in self.successes
        ]

    def note_as_next(self, claimant: Claimant, generation: Generation, now: float) -> bool:
        """Have the lock go to this run next, unless a newer run of its task waits for it.

        If the run's message may expire, nothing is noted. Returns whether the run is the newest.
        """
        name = generation.task_name
        newest = self.next.get(generation.task_name)
        kept_for = self.follows if self.is_kept else None
        is_kept_for_task = kept_for and kept_for.task_name == name
        rivals = (kept_for if is_kept_for_task else None, newest.generation if newest else None)
        if any(rival and is_newer(rival.number, generation, now) for rival in rivals):
            return False
        if not generation.may_expire:
            self.next[name] = Follower(claimant, generation, newest.since if newest else now)
        return True


class Entries:
    """All locks that are not free, and their seats."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        #: Lock key → the lock's own entry. It may have expired, so read it with :meth:`lock`.
        self.by_key: dict[str, Entry] = {}

    def lock(self, key: str) -> Entry | None:
        """The lock's own entry; ``None`` if the lock is free. Expired entries are deleted."""
        held = self.by_key.get(key)
        now = self._clock()
        if held is None:
            return None
        if held.seats:
            held.seats = [seat for seat in held.seats if seat.expires_at > now]
        has_lost_all_seats = held.owner_token == GUARD and not held.seats
        if held.expires_at <= now or has_lost_all_seats:
            del self.by_key[key]
            return None
        return held

    def of(self, key: str) -> Sequence[Entry]:
        """The entry of each holder of the lock, the oldest first."""
        lock = self.lock(key)
        return (lock.seats or (lock,)) if lock else ()

    def of_owner(self, key: str, owner_token: str) -> Entry | None:
        """The lock or the seat that this owner holds, or was handed."""
        for entry in self.of(key):
            if owner_token in (entry.owner_token, entry.heir):
                return entry
        return None

    def held_by(self, key: str, owner_token: str) -> Entry | None:
        """The lock or the seat that this owner has taken."""
        held = self.of_owner(key, owner_token)
        return None if held is None or held.heir else held

    def kept_for(self, key: str, task_id: str) -> Entry | None:
        """The newest entry that is kept for this task id."""
        kept = (entry for entry in reversed(self.of(key)) if entry.is_kept)
        return next((entry for entry in kept if entry.holder.task_id == task_id), None)

    def find_seat(self, key: str, task_id: str) -> Entry | None:
        """The seat that was last taken under this task id, and is still held or kept."""
        taken = (entry for entry in self.of(key) if entry.limit and not entry.heir)
        own = (entry for entry in taken if is_same_task_id(entry.holder.task_id, task_id))
        return max(own, key=lambda entry: entry.holder.fencing_token, default=None)

    def ending_soon(self, key: str) -> Entry | None:
        """The kept entry that expires first, if it does so within :data:`ANNOUNCED_WITHIN`."""
        soon = self._clock() + ANNOUNCED_WITHIN
        kept = (entry for entry in self.of(key) if entry.is_kept and entry.expires_at <= soon)
        return min(kept, key=lambda entry: entry.expires_at, default=None)

    def add(self, key: str, entry: Entry, followers: dict[str, Follower] | None = None) -> Entry:
        """Store an entry as the lock, or as one of its seats, and return it."""
        if entry.limit == 0:
            lock = entry
            self.by_key[key] = entry
        else:
            lock = self.by_key.setdefault(key, Entry(GUARD, math.inf, NO_HOLDER))
            lock.seats = sorted((*lock.seats, entry), key=lambda entry: entry.holder.since)
        if followers:
            lock.next = followers
        return entry

    def remove(self, key: str, entry: Entry) -> dict[str, Follower]:
        """Delete an entry, and with the last seat its guard. Returns the lock's followers."""
        lock = self.by_key.pop(key, entry)
        if lock is not entry:
            lock.seats = [seat for seat in lock.seats if seat is not entry]
        if lock.seats:
            self.by_key[key] = lock
        return lock.next

    def forget_follower(self, key: str, task_id: str) -> bool:
        """Under "rerun", forget that this task id gets the lock next. False if it was not noted."""
        held = self.lock(key)
        waiting = held.next if held else {}
        names = [name for name, follower in waiting.items() if follower.claimant.task_id == task_id]
        for name in names:
            del waiting[name]
        return bool(names)

    def sweep(self) -> int:
        """Delete all expired entries. Returns how many locks remain."""
        for key in list(self.by_key):
            self.lock(key)
        return len(self.by_key)


def is_with_itself(claimant: Claimant, answer: Acquisition) -> bool:
    """Whether a refusal names a run with the claimant's own task id that is not over."""
    is_over = answer.is_kept and not answer.is_holder_queued
    return is_same_task_id(answer.holder.task_id, claimant.task_id) and not is_over


def min_hold_left(at_least_for: float, since: float, now: float) -> float:
    """Seconds left of the minimum time of a lock taken at ``since``; 0 or less if it is over.

    Never more than ``at_least_for``, even if the clock has stepped back.
    """
    return min(at_least_for, since + at_least_for - now)


def is_newer(number: int, generation: Generation, now: float) -> bool:
    """Whether a recorded generation is newer than this one.

    One that is later than now does not count: the clock has stepped back since.
    """
    return generation.number < number <= int(now * 1_000_000)


def as_holder(claimant: Claimant, since: float, fencing_token: int) -> Holder:
    """The run that has asked, as the holder of a lock."""
    return Holder(claimant.task_id, claimant.worker, claimant.pid, since, fencing_token)
