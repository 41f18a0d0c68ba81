"""Locks in this process's memory, for tests and eager mode. Also the specification in Python.

These locks exclude threads and greenlets of one process from each other, but not other processes.
"""

from __future__ import annotations

import math
import time
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace

from ...errors import Holder
from ...mutexes import Bell, new_mutex
from ..keys import lock_told_by
from .base import (
    DUE_FOR,
    FOLLOW_UP_FOR,
    HANDED_OVER_FOR,
    MOST_PASSES,
    MOST_PASSES_IN_ALL,
    NEWEST_LIVES,
    NO_HOLDER,
    PLACE_LIVES,
    SERVED_LIVES,
    UNSTORED,
    UNSURE,
    Acquisition,
    Claim,
    Claimant,
    Generation,
    LockRequest,
    LockStatus,
    LockStore,
    Mark,
    Parked,
    ParkedRun,
    Place,
    Reservation,
    Waiter,
    is_same_call,
)

#: Minimum seconds between two sweeps. The more entries there are, the longer the pause, so that
#: sweeps meet at most so many entries per second. That takes a small part of one CPU.
SWEEP_EVERY = 1.0
SWEPT_PER_SECOND = 100_000

#: The owner token of a lock that is kept after its release.
_NOBODY = ""


@dataclass
class _Follower:
    """Under "rerun", the newest refused run of a task, for which the lock will be kept."""

    claimant: Claimant
    generation: Generation
    since: float


@dataclass
class _HeldLock:
    """A lock that is not free: held, handed over to a waiting run, or kept for a task id."""

    owner_token: str
    expires_at: float
    holder: Holder
    #: Seconds that the lock is kept for a run that is to come, such as a retry; 0.0 if none is.
    hold: float = 0.0
    call: str = ""
    #: Under "rerun": task name → the newest of its runs that was refused. It gets the lock next.
    next: dict[str, _Follower] = field(default_factory=dict)
    #: Under "rerun": the generation of the run that the lock is kept for now.
    follows: Generation | None = None
    #: The owner token that the lock was handed to, until that owner takes it.
    heir: str = ""
    #: Whether a copy of the holder's message has asked for the lock.
    is_met: bool = False

    @property
    def state(self) -> str:
        """The state that people see. Kept for a refused run under "rerun" is not "reserved"."""
        if self.owner_token != _NOBODY:
            return "held"
        if self.heir:
            return "handed_over"
        return "reserved" if self.is_reserved and not self.follows else "kept"

    @property
    def is_kept(self) -> bool:
        """Whether the lock is only kept for a task id: no run holds it, and none was handed it."""
        return self.owner_token == _NOBODY and not self.heir

    @property
    def is_reserved(self) -> bool:
        """Whether the lock is kept for a run that has never had it."""
        return self.is_kept and not self.holder.fencing_token

    def is_for(
        self, owner_token: str, task_id: str, generation: Generation | None, now: float
    ) -> bool:
        """Whether this run may take the lock although it is not free.

        It may if the lock was handed to it, or is kept for its task id. Under "rerun", it also may
        if the lock is kept for a run of the same task that is not newer.
        """
        if self.heir == owner_token or (self.holder.task_id == task_id != "" and self.is_kept):
            return True
        return generation is not None and self._follows(generation, now)

    def _follows(self, generation: Generation, now: float) -> bool:
        """Under "rerun": whether the lock is kept for a run of this task that is not newer."""
        kept_for = self.follows if self.is_kept else None
        if not kept_for or kept_for.task_name != generation.task_name:
            return False
        return not _is_newer(kept_for.number, generation, now)

    def grow_older(self, seconds: float) -> None:
        """For tests: pretend that time has passed. A held lock counts as renewed meanwhile."""
        self.holder = replace(self.holder, since=self.holder.since - seconds)
        if self.owner_token == _NOBODY:
            self.expires_at -= seconds

    def note_as_next(self, claimant: Claimant, generation: Generation, now: float) -> bool:
        """Have the lock go to this run next, unless a newer run of its task waits for it.

        If the run's message may expire, nothing is noted. Returns whether the run is the newest.
        """
        name, newest = generation.task_name, self.next.get(generation.task_name)
        kept_for = self.follows if self.is_kept else None
        is_kept_for_task = kept_for and kept_for.task_name == name
        rivals = (kept_for if is_kept_for_task else None, newest.generation if newest else None)
        if any(each and _is_newer(each.number, generation, now) for each in rivals):
            return False
        if not generation.may_expire:
            self.next[name] = _Follower(claimant, generation, newest.since if newest else now)
        return True


@dataclass
class _StandingPlace:
    """A place in a lock's line: that of one run, or of all runs that one process holds back."""

    number: int  # the lowest goes first; it is the time at which the run came, in µs
    owner_token: str
    claimant: Claimant
    is_awake: bool
    due_at: float
    lapses_at: float
    served: int  # the line's count of served runs when this run joined
    #: The process that holds the run back, if one does, and the runs that wait there behind it.
    mailbox: str = ""
    behind: Sequence[ParkedRun] = ()
    #: How many runs wait at this place, including those that only their process knows.
    count: int = 1

    @property
    def holder(self) -> Holder:
        """This waiting run as a holder without a fencing token, for a lock that is left for it."""
        return _holder(self.claimant, self.number / 1_000_000, 0)

    @property
    def waiters(self) -> list[Waiter]:
        """The runs at this place, as far as the store knows them.

        The last one also says how many more wait behind it, which only their process knows.
        """
        task_id, worker, pid, _ = self.claimant
        since = self.number / 1_000_000
        if not self.mailbox:
            state = "awake" if self.is_awake else "queued"
            return [Waiter(task_id, worker, pid, since, state)]
        first = Waiter(task_id, worker, pid, since, "parked")
        others = [
            Waiter(each.task_id, worker, pid, each.number / 1_000_000, "parked")
            for each in self.behind
        ]
        *runs, last = [first, *others]
        return [*runs, last._replace(behind=self.count - len(runs) - 1)]


class MemoryStore(LockStore):
    """A store for one process.

    Args:
        clock: Returns seconds since the epoch, in place of a server's clock: for expiry, ``since``
            and fencing tokens.
    """

    is_shared_between_processes = False

    def __init__(self, clock: Callable[[], float] = time.time) -> None:
        self._clock = clock
        self._locks: dict[str, _HeldLock] = {}
        #: Lock key → owner token → place.
        self._lines: dict[str, dict[str, _StandingPlace]] = {}
        #: Lock key → how many runs got the lock while another run was in its queue.
        self._served: dict[str, int] = {}
        #: Lock key → when to forget that count.
        self._served_until: dict[str, float] = {}
        #: Lock key, task name → the newest of its runs that has had the lock; when to forget it.
        self._newest: dict[tuple[str, str], tuple[int, Holder, float]] = {}
        #: Lock key → who has paused it; until when.
        self._pauses: dict[str, tuple[Holder, float]] = {}
        #: Key of a mark → when it lapses.
        self._marks: dict[str, float] = {}
        #: Name of a run → the owner tokens of its starts, and when to forget them.
        self._starts: dict[str, tuple[frozenset[str], float]] = {}
        #: Mailbox → lock keys, and the owner tokens of the runs that they were handed to.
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
            if is_plain and not (key in self._locks or key in self._lines or key in self._pauses):
                # As in acquire_free.lua: as a rule the lock is free, and no other run wants it.
                held = self._locks[key] = self._taken_from(None, request, self._clock())
                return Acquisition(True, held.holder, str(self._epoch))
            request = self._as_of_now(request)
            if request.mark and self._is_done(request, request.mark):
                return Acquisition(False, NO_HOLDER, is_done=True)
            answer = self._acquire(request)
            if request.generation:
                answer = self._note_generation(request, request.generation, answer)
            reserved = request.reserved
            ours = reserved and self._kept_for(reserved.key, request.claimant.task_id)
            if reserved and ours and answer.is_acquired:
                del self._locks[reserved.key]
            elif reserved and ours:
                ours.expires_at = self._clock() + reserved.seconds
            return answer

    def await_turn(self, key: str, owner_token: str, seconds: float) -> None:
        """Sleep until this owner is out of the line, as after a hand-over; ``seconds`` at most."""
        self._wait_until(lambda: owner_token not in self._lines.get(key, {}), seconds)

    def park(self, parked: Sequence[Parked]) -> Collection[str]:
        """Have the runs that a worker holds back wait in line. Returns the keys of paused locks."""
        with self._mutex:
            for each in parked:
                self._park(each)
        return {each.key for each in parked if self._pause_of(each.key)}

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
            held, now = self._living(key), self._clock()
            is_met = held is not None and held.is_met and held.owner_token == owner_token
            if mark and (mark.is_needed or is_met):
                self._marks[mark.key] = now + mark.seconds
            if held is None or owner_token not in (held.owner_token, held.heir):
                return False
            keep = held.hold
            if at_least_for:
                keep = max(keep, _left_of(at_least_for, held.holder.since, now))
            if keep > 0 and not held.heir:
                held.owner_token, held.expires_at = _NOBODY, now + keep
            else:
                self._free(key)
            return True

    def count_start(self, name: str, owner_token: str, seconds: float) -> int:
        """Record a start of the message ``name``, and return how many starts it has had."""
        with self._mutex:
            self._sweep()
            now = self._clock()
            before, until = self._starts.get(name, (frozenset(), 0.0))
            starts = (before if until > now else frozenset()) | {owner_token}
            self._starts[name] = starts, now + seconds
            return len(starts)

    def decline(self, key: str, owner_token: str) -> bool:
        """Pass on a lock that was handed to this owner and is not taken yet; else return False."""
        with self._mutex:
            held = self._living(key)
            if held is None or held.heir != owner_token:
                return False
            self._free(key)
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
                    held = _HeldLock(_NOBODY, now, _holder(claimant, now, 0), call=claimant.call)
                    self._locks[key] = held
                elif ahead.is_awake and not self._pause_of(key):
                    held = self._hand_over(key, ahead, is_anybody_queued)
                else:
                    return _refusal(claimant, ahead.holder, ahead.claimant.call)
            if held.is_kept and held.holder.task_id == claimant.task_id:
                held.hold, held.expires_at, held.call = seconds, now + seconds, claimant.call
                # Reserved; the holder is not running, and is this same call.
                return Reservation(True, held.holder, False, True)
            return _refusal(claimant, held.holder, held.call)._replace(
                is_running=held.owner_token != _NOBODY, is_over=held.is_kept and not held.hold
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
                return self._forget_follower(key, task_id)
            now = self._clock()
            keep = _left_of(at_least_for, held.holder.since, now)
            if keep > 0 and not held.is_reserved:
                held.hold, held.expires_at = 0.0, now + keep
            else:
                self._free(key)
            return True

    def restore(
        self, key: str, owner_token: str, ttl: float, holder: Holder, epoch: str, server: str = ""
    ) -> str | None:
        """Put back a lock if it is free and the store has lost its data since ``epoch``.

        Returns the epoch now; ``None`` if the lock is not this owner's afterwards.
        """
        with self._mutex:
            held = self._living(key)
            if held is None and epoch != str(self._epoch):
                held = self._locks[key] = _HeldLock(owner_token, 0.0, holder)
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
            self._starts.clear()
            self._calls.clear()
            self._last_fencing_token = 0
            self._epoch += 1

    def status(self, key: str) -> LockStatus:
        with self._mutex:
            held, line = self._living(key), self._lines.get(key, {})
            self._drop_lapsed(line)
            holder = None
            if held:
                ttl_left = held.expires_at - self._clock()
                holder = replace(held.holder, state=held.state, ttl_left=ttl_left)
            waiting = sum(each.count for each in line.values())
            return LockStatus(key, holder, waiting, self._pause_of(key))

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
            held = self._living(key)
            if held is None or held.holder != holder:
                return False
            self._free(key)
            return True

    def pause(self, key: str, worker: str, pid: int, seconds: float) -> None:
        with self._mutex:
            now = self._clock()
            self._pauses[key] = Holder("", worker, pid, now, 0, state="paused"), now + seconds

    def resume(self, key: str) -> bool:
        with self._mutex:
            was_paused = self._pause_of(key) is not None
            self._pauses.pop(key, None)
            if was_paused and self._living(key) is None:
                self._hand_to_next(key)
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

    def _own_place(self, request: LockRequest) -> Place | None:
        """The asking run's place in line.

        A redelivered run has a new owner token, so it takes over the place of its earlier delivery.
        If another task id has the place that it asks for, it gets a new one.
        """
        place, task_id = request.place, request.claimant.task_id
        if place is None:
            return None
        own = self._lines.get(request.key, {}).get(request.owner_token)
        if own:
            return place._replace(number=own.number, served=own.served)
        former = self._standing_at(request.key, place.number) if place.number else None
        if former and former.claimant.task_id == task_id != "":
            self._leave(request.key, former.owner_token)
        elif former:
            return place._replace(number=0)
        return place

    def _acquire(self, request: LockRequest) -> Acquisition:
        """Take the lock if it is the asking run's turn, as acquire.lua does. Else join its line."""
        now = self._clock()
        key, owner_token, ttl, claimant, _, _, generation, _ = request
        held = self._living(key)
        newest = generation and self._newest.get((key, generation.task_name))
        is_ours = held is not None and held.owner_token == owner_token
        if newest and generation and _is_newer(newest[0], generation, now) and not is_ours:
            return Acquisition(False, newest[1], is_superseded=True)
        if key in self._pauses and (refusal := self._refused_by_pause(request, held, now)):
            return refusal
        if held is None:
            ahead, is_anybody_queued = self._next_in_line(key, request.place)
            if ahead is None:
                self._count_served(key, is_anybody_queued)
            elif ahead.is_awake:
                held = self._hand_over(key, ahead, is_anybody_queued)
            else:
                answer = Acquisition(False, ahead.holder, look_in=ahead.lapses_at - now)
                return self._stand(request, answer)
        may_take_it = held is None or held.is_for(owner_token, claimant.task_id, generation, now)
        # Our own lock, from another process: a new execution, which gets a new fencing token.
        if held is None or may_take_it or (is_ours and held.holder.pid != claimant.pid):
            held = self._locks[key] = self._taken_from(held, request, now)
        if held.owner_token == owner_token:
            held.expires_at = now + ttl
            return Acquisition(True, held.holder, str(self._epoch))
        if held.owner_token != _NOBODY and held.holder.task_id == claimant.task_id != "":
            held.is_met = True  # by a copy of the holder's message, so its success leaves a mark
        answer = Acquisition(
            False,
            held.holder,
            look_in=held.expires_at - now,
            is_kept=held.is_kept,
            is_holder_queued=held.is_kept and held.hold > 0,
            is_same_call=bool(held.call) and is_same_call(claimant.call, held.call),
        )
        return self._stand(request, answer)

    def _taken_from(self, held: _HeldLock | None, request: LockRequest, now: float) -> _HeldLock:
        """Make the lock entry for the asking run, with a new fencing token, and leave the line.

        ``held`` is the entry that the caller replaces with it; ``None`` if the lock was free.
        """
        key, owner_token, ttl, claimant, *_ = request
        self._leave(key, owner_token)
        self._last_fencing_token = max(self._last_fencing_token + 1, int(now * 1_000_000))
        # A retry keeps the time at which its first attempt took the lock. A fencing token of 0
        # means that no run has had the lock yet: it was reserved or handed over.
        since = held.holder.since if held and held.holder.fencing_token else now
        holder = _holder(claimant, since, self._last_fencing_token)
        lock = _HeldLock(owner_token, now + ttl, holder, call=claimant.call)
        if held is not None:
            lock.next, lock.is_met = held.next, held.is_met and held.owner_token == owner_token
        return lock

    def _refused_by_pause(
        self, request: LockRequest, held: _HeldLock | None, now: float
    ) -> Acquisition | None:
        """The refusal if a pause keeps this run out, else ``None``. The run may join the line.

        A pause lets a run in that has the lock already, or was handed it before the pause. If the
        lock is another run's, this returns ``None``, so that the caller's refusal names that run.
        """
        key, owner_token, _, claimant, _, _, generation, _ = request
        pause = self._pause_of(key)
        is_for_us = held is None or held.is_for(owner_token, claimant.task_id, generation, now)
        if pause is None or not is_for_us or (held and held.heir == owner_token):
            return None
        answer = Acquisition(False, pause, look_in=pause.ttl_left or 0.0, is_paused=True)
        return self._stand(request, answer)

    def _is_done(self, request: LockRequest, mark: Mark) -> bool:
        """Whether a copy of the run's message has succeeded.

        If so, the run leaves the line, and a lock that was handed to it goes to the next run.
        """
        key, owner_token = request.key, request.owner_token
        held = self._living(key)
        is_ours = held is not None and held.owner_token == owner_token
        if is_ours or self._marks.get(mark.key, 0.0) <= self._clock():
            return False
        self._leave(key, owner_token)
        if held is not None and held.heir == owner_token:
            self._free(key)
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
        is_own_task_id = answer.holder.task_id == claimant.task_id != ""
        if answer.is_superseded or is_own_task_id:
            return answer
        is_newest = held is None or held.note_as_next(claimant, generation, self._clock())
        return answer._replace(is_newest=is_newest)

    def _next_in_line(
        self, key: str, asker: Place | None = None
    ) -> tuple[_StandingPlace | None, bool]:
        """Which waiting run a free lock is for, and whether any run is in its queue.

        ``None`` if the asking run may take the lock, or if no run waits. Drops lapsed places.

        The lock is for the first run that is awake, the asking run included. It is left free for
        the first run in its queue in three cases, so that this run does not starve.
        ``next_in_line`` in line.lua has the same rules.
        """
        line = self._lines.get(key, {})
        self._drop_lapsed(line)
        in_order = sorted(line.values(), key=lambda each: each.number)
        ahead = next((each for each in in_order if each.is_awake), None)
        first, served_then = math.inf, None
        if ahead:
            first, served_then = ahead.number, ahead.served
        if asker and asker.number and asker.number <= first:
            ahead, first, served_then = None, asker.number, self._served_at(key, asker)
        queued = next((each for each in in_order if not each.is_awake), None)
        if queued is None:
            return ahead, False
        served = self._served.get(key, 0)
        # 1. It is due to ask again, and the other run is new in line.
        is_due = first == math.inf and queued.due_at <= self._clock()
        # 2. It was overtaken MOST_PASSES times, and the other run less often than that.
        passes = served - queued.served
        has_seen_enough = passes >= MOST_PASSES and (
            served_then is None or served - served_then < MOST_PASSES
        )
        # 3. It was overtaken MOST_PASSES_IN_ALL times, and the other run came later.
        is_passed_no_more = passes >= MOST_PASSES_IN_ALL and first > queued.number
        if is_due or has_seen_enough or is_passed_no_more:
            return queued, True
        return ahead, True

    def _served_at(self, key: str, place: Place) -> int:
        """The line's count of served runs when this run joined; for a new run, the count now."""
        served = self._served.get(key, 0)
        if not place.number:
            return served
        return place.served if place.served <= served else 0  # the count had lapsed, and restarted

    def _count_served(self, key: str, is_anybody_queued: bool) -> None:
        """Count that a run gets the lock, to limit how often a run in its queue is overtaken."""
        if is_anybody_queued:
            self._served[key] = self._served.get(key, 0) + 1
            self._served_until[key] = self._clock() + SERVED_LIVES

    def _standing_at(self, key: str, number: int) -> _StandingPlace | None:
        line = self._lines.get(key, {}).values()
        return next((each for each in line if each.number == number), None)

    def _leave(self, key: str, owner_token: str) -> None:
        """Remove a place from the lock's line, if it is there."""
        line = self._lines.get(key, {})
        line.pop(owner_token, None)
        if not line:
            self._lines.pop(key, None)

    def _forget_follower(self, key: str, task_id: str) -> bool:
        """Under "rerun", forget that this task id gets the lock next. False if it was not noted."""
        held = self._living(key)
        waiting = held.next if held else {}
        names = [name for name, each in waiting.items() if each.claimant.task_id == task_id]
        for name in names:
            del waiting[name]
        return bool(names)

    def _kept_for(self, key: str, task_id: str) -> _HeldLock | None:
        held = self._living(key)
        return held if held and held.is_kept and held.holder.task_id == task_id else None

    def _free(self, key: str) -> None:
        """Release the lock, and pass it on to the run that has waited for longest.

        That is a follower, the newest refused run of a task under "rerun", or the first run in
        line. If the latter is still in its queue, or the lock is paused, the lock is left free.
        """
        followers, now = self._locks.pop(key).next, self._clock()
        if not followers and key not in self._lines:
            return
        ahead, is_anybody_queued = self._next_in_line(key)
        follower = min(followers.values(), key=lambda each: each.since, default=None)
        if follower and not (ahead and ahead.number / 1_000_000 < follower.since):
            # The number of a place is the time at which its run came, in µs.
            del followers[follower.generation.task_name]
            self._locks[key] = _HeldLock(
                _NOBODY,
                now + FOLLOW_UP_FOR,
                _holder(follower.claimant, now, 0),
                hold=FOLLOW_UP_FOR,
                call=follower.claimant.call,
                next=followers,
                follows=follower.generation,
            )
        elif ahead and ahead.is_awake and not self._pause_of(key):
            self._hand_over(key, ahead, is_anybody_queued).next = followers

    def _hand_to_next(self, key: str) -> None:
        """Hand a free lock to the next run in line, if that run is awake."""
        ahead, is_anybody_queued = self._next_in_line(key)
        if ahead and ahead.is_awake and not self._pause_of(key):
            self._hand_over(key, ahead, is_anybody_queued)

    def _pause_of(self, key: str) -> Holder | None:
        """Who has paused the lock, with the seconds left; ``None`` if it is not paused."""
        pause, until = self._pauses.get(key, (None, 0.0))
        left = until - self._clock()
        return replace(pause, ttl_left=left) if pause and left > 0 else None

    def _hand_over(self, key: str, ahead: _StandingPlace, is_anybody_queued: bool) -> _HeldLock:
        """Hand a free lock to the waiting run ``ahead``, wake it, and return the new lock entry.

        The run has :data:`HANDED_OVER_FOR` seconds to take the lock. If a worker holds it back,
        that worker is notified, and its other runs stay in line.
        """
        now = self._clock()
        holder, call = _holder(ahead.claimant, now, 0), ahead.claimant.call
        expires_at = now + HANDED_OVER_FOR
        held = _HeldLock(_NOBODY, expires_at, holder, call=call, heir=ahead.owner_token)
        self._locks[key] = held
        self._leave(key, ahead.mailbox or ahead.owner_token)
        if ahead.mailbox:
            self._calls[ahead.mailbox].append((key, ahead.owner_token))
            worker, pid = ahead.claimant.worker, ahead.claimant.pid
            rest = Parked(key, ahead.mailbox, worker, pid, ahead.behind, in_all=ahead.count - 1)
            self._stand_parked(rest, ahead.lapses_at)
        self._count_served(key, is_anybody_queued)
        for bell in tuple(self._bells):
            bell.ring()
        return held

    def _park(self, parked: Parked) -> None:
        """Replace a process's runs in a lock's line, and hand the lock on if it is free.

        A free lock stays free if another run of that process is about to take it.
        """
        self._leave(parked.key, parked.mailbox)
        self._stand_parked(parked, self._clock() + PLACE_LIVES)
        if parked.runs and not parked.is_one_on_its_way and self._living(parked.key) is None:
            self._hand_to_next(parked.key)

    def _stand_parked(self, parked: Parked, lapses_at: float) -> None:
        """Give all runs that a process holds back one place in line, ranked by the first run."""
        if not parked.runs:
            return
        first, *behind = parked.runs
        claimant = Claimant(first.task_id, parked.worker, parked.pid, first.call)
        self._lines.setdefault(parked.key, {})[parked.mailbox] = _StandingPlace(
            first.number,
            first.owner_token,
            claimant,
            is_awake=True,
            due_at=0.0,
            lapses_at=lapses_at,
            served=0,
            mailbox=parked.mailbox,
            behind=behind,
            count=max(parked.in_all, len(parked.runs)),
        )

    def _stand(self, request: LockRequest, answer: Acquisition) -> Acquisition:
        """Have a refused run join the line, and add its place to the answer.

        It does not join if it asks for no place, or if the holder has its own task id.
        """
        key, owner_token, _, claimant, place, *_ = request
        if place is None or answer.holder.task_id == claimant.task_id != "":
            return answer
        now = self._clock()
        line = self._lines.setdefault(key, {})
        number = place.number or _next_free(int(now * 1_000_000), line.values())
        is_awake = place.due_in is None
        if not is_awake and key in self._served:
            self._served_until[key] = now + SERVED_LIVES
        due_at = now if place.due_in is None else now + place.due_in
        served = self._served_at(key, place)
        seen = self._served.get(key, 0) - served
        answer = answer._replace(place=place._replace(number=number, served=served), seen=seen)
        if place.due_in == 0:  # on its way to where it will wait: it only gets its number
            self._leave(key, owner_token)
            return answer
        lapses_at = due_at + (PLACE_LIVES if is_awake else DUE_FOR)
        line[owner_token] = _StandingPlace(
            number, owner_token, claimant, is_awake, due_at, lapses_at, served
        )
        return answer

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
        self._starts = {key: each for key, each in self._starts.items() if each[1] > now}
        self._pauses = {key: each for key, each in self._pauses.items() if each[1] > now}
        left = len(self._locks) + len(self._lines) + len(self._newest) + len(self._served)
        left += len(self._marks) + len(self._starts)
        self._sweep_at = now + max(SWEEP_EVERY, left / SWEPT_PER_SECOND)

    def _drop_lapsed(self, line: dict[str, _StandingPlace]) -> None:
        now = self._clock()
        for owner_token in [owner for owner, each in line.items() if each.lapses_at <= now]:
            del line[owner_token]

    def _renew(self, claim: Claim) -> bool:
        with self._mutex:
            held = self._owned(claim.key, claim.owner_token)
            if held is not None:
                held.expires_at = self._clock() + claim.ttl
            return held is not None

    def _owned(self, key: str, owner_token: str) -> _HeldLock | None:
        held = self._living(key)
        return held if held is not None and held.owner_token == owner_token else None

    def _living(self, key: str) -> _HeldLock | None:
        """The lock's entry; ``None`` if the lock is free. An expired entry is deleted."""
        held = self._locks.get(key)
        if held is not None and held.expires_at <= self._clock():
            del self._locks[key]
            return None
        return held


def _next_free(number: int, places: Iterable[_StandingPlace]) -> int:
    """The first free number from this one on. Many runs can come in the same µs."""
    taken = {place.number for place in places}
    while number in taken:
        number += 1
    return number


def _left_of(at_least_for: float, since: float, now: float) -> float:
    """Seconds left of the minimum time of a lock taken at ``since``; 0 or less if it is over.

    Never more than ``at_least_for``, even if the clock has stepped back.
    """
    return min(at_least_for, since + at_least_for - now)


def _is_newer(number: int, generation: Generation, now: float) -> bool:
    """Whether a recorded generation is newer than this one.

    One that is later than now does not count: the clock has stepped back since.
    """
    return generation.number < number <= int(now * 1_000_000)


def _holder(claimant: Claimant, since: float, fencing_token: int) -> Holder:
    return Holder(claimant.task_id, claimant.worker, claimant.pid, since, fencing_token)


def _refusal(claimant: Claimant, holder: Holder, call: str) -> Reservation:
    """The answer to ``reserve`` if the lock is for ``holder``, whose call digest is ``call``."""
    return Reservation(
        False,
        holder,
        is_same_call=is_same_call(claimant.call, call),
        is_stored=UNSTORED not in call,
        is_sure=UNSURE not in call,
    )
