"""Which runs wait for each lock, and whose turn it is."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from ....errors import Holder
from ..base import (
    DUE_FOR,
    MOST_PASSES,
    MOST_PASSES_IN_ALL,
    PLACE_LIVES,
    SERVED_LIVES,
    Acquisition,
    Claimant,
    LockRequest,
    Parked,
    ParkedRun,
    Place,
    Waiter,
)
from ..constants import is_same_task_id
from ..data import new_waiter
from ..terms import HEAD_START, arrival_of, seats_in, urgency_in
from .admission import Admission
from .entries import as_holder, is_with_itself


@dataclass
class StandingPlace:
    """A place in a lock's line: that of one run, or of all runs that one process has parked."""

    number: int  # the lowest goes first; the time in µs at which the run came, less its head start
    owner_token: str
    claimant: Claimant
    is_awake: bool
    due_at: float
    lapses_at: float
    served: int  # the line's count of served runs when this run joined
    #: The process that has parked the run, if one has, and the runs that wait there behind it.
    process_name: str = ""
    behind: Sequence[ParkedRun] = ()
    #: How many runs wait at this place, including those that only their process knows.
    count: int = 1
    #: Whether the run, which is awake, is to ask again because a kept lock expires soon.
    is_woken: bool = False

    @property
    def name(self) -> str:
        """What the line knows this place by: its process if it has one, else its owner token."""
        return self.process_name or self.owner_token

    @property
    def holder(self) -> Holder:
        """This waiting run as a holder without a fencing token, for a lock that is left for it."""
        return as_holder(self.claimant, arrival_of(self.number, self.owner_token) / 1_000_000, 0)

    @property
    def waiters(self) -> list[Waiter]:
        """The runs at this place, as far as the store knows them.

        The last one also says how many more wait behind it, which only their process knows.
        """
        task_id, worker, pid, _ = self.claimant
        if self.process_name:
            state = "parked"
        elif self.is_awake:
            state = "awake"
        else:
            state = "queued"
        runs = [ParkedRun(self.number, self.owner_token, task_id, ""), *self.behind]
        waiters = []
        for run in runs:
            behind = self.count - len(runs) if run is runs[-1] else 0
            arrival = arrival_of(run.number, run.owner_token)
            waiters.append(new_waiter(run.task_id, worker, pid, run.number, arrival, state, behind))
        return waiters


class StoredLines:
    """The lines of all locks."""

    def __init__(self, clock: Callable[[], float], admission: Admission) -> None:
        self._clock = clock
        self._admission = admission
        #: Lock key → name of a place → that place. It may have lapsed: see :meth:`of`.
        self.by_key: dict[str, dict[str, StandingPlace]] = {}
        #: Lock key → how many runs got the lock while another run was in its queue.
        self._served: dict[str, int] = {}
        #: Lock key → when to forget that count.
        self._served_until: dict[str, float] = {}

    def of(self, key: str) -> list[StandingPlace]:
        """The places in a lock's line, in any order. Lapsed ones are deleted."""
        line = self.by_key.get(key, {})
        now = self._clock()
        for name in [name for name, place in line.items() if place.lapses_at <= now]:
            del line[name]
        return list(line.values())

    def own_place(self, request: LockRequest) -> Place | None:
        """The asking run's place in line.

        A redelivered run has a new owner token, so it takes over the place of its earlier delivery.
        If another task id has the place that it asks for, it gets a new one.
        """
        place = request.place
        task_id = request.claimant.task_id
        if place is None:
            return None
        own = self.by_key.get(request.key, {}).get(request.owner_token)
        if own:
            return place._replace(number=own.number, served=own.served)
        former = self.at_number(request.key, place.number) if place.number else None
        if former and is_same_task_id(former.claimant.task_id, task_id):
            self.leave(request.key, former.owner_token)
        elif former:
            return place._replace(number=0)
        return place

    def next_in_line(
        self, key: str, asker: Place | None = None, limit: int = 0
    ) -> tuple[StandingPlace | None, bool]:
        """Which waiting run a free lock is for, and whether any run is in its queue.

        ``None`` if the asking run may take the lock, or if no run waits. Drops lapsed places.

        The lock is for the first run that is awake, the asking run included, unless it is left free
        for the first run in its queue. If there are seats and starts for both, only one seat is
        left free. ``asker`` and ``limit`` are the place and the limit of the asking run.
        """
        in_order = sorted(self.of(key), key=lambda place: place.number)
        ahead = next((place for place in in_order if place.is_awake), None)
        first = math.inf
        served_then = None
        if ahead:
            first = ahead.number
            served_then = ahead.served
        if asker and asker.number and asker.number <= first:
            ahead = None
            first = asker.number
            served_then = self._served_at(key, asker)
        queued = next((place for place in in_order if not place.is_awake), None)
        if queued is None:
            return ahead, False
        if not self._goes_first(key, queued, first, served_then):
            return ahead, True
        limit = min(seats_in(ahead.owner_token) if ahead else limit, seats_in(queued.owner_token))
        fit_both = self._admission.has_room(key, limit, runs=2)
        may_both_start = fit_both and not self._admission.rate_wait(key, queued.owner_token, 1)
        return ahead if may_both_start else queued, True

    def _goes_first(
        self, key: str, queued: StandingPlace, first: float, served_then: int | None
    ) -> bool:
        """Whether a run in its queue goes before another run, so that it does not starve.

        ``first`` and ``served_then`` are the number of the other run's place, and the count of
        served runs when it came.
        """
        served = self._served.get(key, 0)
        # 1. It is due to ask again, and the other run is new in line.
        is_due = first == math.inf and queued.due_at <= self._clock()
        # 2. It was overtaken MOST_PASSES times, and the other run less often than that.
        passes = served - queued.served
        other_has_seen_less = served_then is None or served - served_then < MOST_PASSES
        has_seen_enough = passes >= MOST_PASSES and other_has_seen_less
        # 3. It was overtaken MOST_PASSES_IN_ALL times.
        is_passed_no_more = passes >= MOST_PASSES_IN_ALL
        goes_first = is_due or has_seen_enough or is_passed_no_more
        # An earlier run never gives way. Otherwise each of the two would wait for the other.
        return goes_first and first > queued.number

    def _served_at(self, key: str, place: Place) -> int:
        """The line's count of served runs when this run joined; for a new run, the count now."""
        served = self._served.get(key, 0)
        if not place.number:
            return served
        return place.served if place.served <= served else 0  # the count had lapsed, and restarted

    def count_served(self, key: str, is_anybody_queued: bool) -> None:
        """Count that a run gets the lock, to limit how often a run in its queue is overtaken."""
        if is_anybody_queued:
            self._served[key] = self._served.get(key, 0) + 1
            self._served_until[key] = self._clock() + SERVED_LIVES

    def at_number(self, key: str, number: int) -> StandingPlace | None:
        """The place with this number, even if it has lapsed."""
        line = self.by_key.get(key, {}).values()
        return next((place for place in line if place.number == number), None)

    def leave(self, key: str, owner_token: str) -> None:
        """Remove a place from the lock's line, if it is there."""
        line = self.by_key.get(key, {})
        line.pop(owner_token, None)
        if not line:
            self.by_key.pop(key, None)

    def move_up(self, key: str, place: StandingPlace) -> None:
        """Take a place's first run out of the line. The next one of its process moves up."""
        self.leave(key, place.name)
        worker = place.claimant.worker
        pid = place.claimant.pid
        rest = Parked(key, place.process_name, worker, pid, place.behind, in_all=place.count - 1)
        self._add_parked(rest, place.lapses_at)

    def first_awake(self, key: str) -> StandingPlace | None:
        """The first place in line whose run can be handed the lock."""
        awake = (other for other in self.of(key) if other.is_awake)
        return min(awake, key=lambda other: other.number, default=None)

    def park(self, parked: Parked) -> None:
        """Replace a process's runs in a lock's line."""
        self.leave(parked.key, parked.mailbox)
        self._add_parked(parked, self._clock() + PLACE_LIVES)

    def _add_parked(self, parked: Parked, lapses_at: float) -> None:
        """Give all runs that a process has parked one place in line, ranked by the first run."""
        if not parked.runs:
            return
        first, *behind = parked.runs
        claimant = Claimant(first.task_id, parked.worker, parked.pid, first.call)
        self.by_key.setdefault(parked.key, {})[parked.mailbox] = StandingPlace(
            first.number,
            first.owner_token,
            claimant,
            is_awake=True,
            due_at=0.0,
            lapses_at=lapses_at,
            served=0,
            process_name=parked.mailbox,
            behind=behind,
            count=max(parked.in_all, len(parked.runs)),
        )

    def join(self, request: LockRequest, answer: Acquisition) -> Acquisition:
        """Have a refused run join the line, and add its place to the answer.

        It does not join if it asks for no place, or if the holder has its own task id.
        """
        key, owner_token, _, claimant, place, *_ = request
        if place is None or is_with_itself(claimant, answer):
            return answer
        now = self._clock()
        line = self.by_key.setdefault(key, {})
        head_start = urgency_in(owner_token) * HEAD_START
        number = place.number or _next_free(int(now * 1_000_000) - head_start, line.values())
        is_awake = place.due_in is None
        if not is_awake and key in self._served:
            self._served_until[key] = now + SERVED_LIVES
        due_at = now if place.due_in is None else now + place.due_in
        served = self._served_at(key, place)
        seen = self._served.get(key, 0) - served
        answer = answer._replace(place=place._replace(number=number, served=served), seen=seen)
        if seen >= MOST_PASSES:
            earlier = (other for other in line.values() if other.number < number)
            answer = answer._replace(is_first=all(other.lapses_at <= now for other in earlier))
        if place.due_in == 0:  # on its way to where it will wait: it only gets its number
            self.leave(key, owner_token)
            return answer
        lapses_at = due_at + (PLACE_LIVES if is_awake else DUE_FOR)
        line[owner_token] = StandingPlace(
            number, owner_token, claimant, is_awake, due_at, lapses_at, served
        )
        return answer

    def sweep(self, now: float) -> int:
        """Delete all lapsed places and counts. Returns how many lines and counts remain."""
        self.by_key = {key: line for key, line in self.by_key.items() if self.of(key)}
        for key in [key for key, until in self._served_until.items() if until <= now]:
            del self._served[key], self._served_until[key]
        return len(self.by_key) + len(self._served)


def _next_free(number: int, places: Iterable[StandingPlace]) -> int:
    """The first free number from this one on. Many runs can come in the same µs."""
    taken = {place.number for place in places}
    while number in taken:
        number += 1
    return number
