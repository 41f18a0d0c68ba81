"""Runs with different rates and limits want one lock, while an operator changes those.

The machine keeps its own list of starts, and checks each answer of the store against it.
"""

from __future__ import annotations

import math
import sys
from dataclasses import dataclass, field

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from celery_singleton_lock.locking.keys import wildcard_of
from celery_singleton_lock.locking.stores.base import (
    Claimant,
    LockRequest,
    Parked,
    ParkedRun,
    Place,
    announced_in,
)
from celery_singleton_lock.locking.stores.limits import KINDS, Override, kind_of
from celery_singleton_lock.locking.stores.scripts.constants import SERVED_LIVES
from celery_singleton_lock.locking.stores.terms import PLAIN, UNLIMITED, Rate, Terms
from support.contract.seats_machine import BEAT, KEY, LONG, SHORT, TICK, anybody, flags, one_of

FAST, SLOW, ONE = Rate(2, SHORT), Rate(3, LONG), Rate(1, SHORT)

rates = st.sampled_from([(FAST,), (SLOW,), (FAST, SLOW), (ONE,)])
terms = st.builds(Terms, st.sampled_from([UNLIMITED, 2, 1, 0]), rates | st.sampled_from([(), None]))
ways = st.sampled_from(["here", "there", "awake", "queued", "never"])
with_runs = precondition(lambda self: self.running)
with_waiters = precondition(lambda self: self.waiting)


@dataclass(eq=False)
class Run:
    terms: Terms
    token: str
    task_id: str
    way: str
    process: str
    pid: int = 7
    place: Place = field(default_factory=Place)
    until: float = 0.0


@dataclass
class Start:
    at: float
    #: The longest period of the run's own rates, and the override under which it started.
    period: float
    override: Override | None


class RatesMachine(RuleBasedStateMachine):
    """For any store."""

    def __init__(self, store, clock):
        super().__init__()
        self.store, self.clock = store, clock
        self.runs, self.waiting, self.running, self.starts = [], [], [], []
        #: Number in line → the run that got it.
        self.numbered = {}
        #: Key and kind → the override, and until when.
        self.overrides = {}
        #: The task ids for which the lock was promised to a retry.
        self.retries = []
        self.paused_until = 0.0

    # What runs do

    @initialize(
        seats=st.sampled_from([UNLIMITED, 2, 0]),
        rates=rates,
        crowd=st.lists(ways, min_size=4, max_size=8),
    )
    def begin(self, seats, rates, crowd):
        self.deployed = Terms(seats, rates)
        for way in crowd:
            self.come(None, way)

    @rule(own=st.none() | terms, way=ways, is_answer_lost=flags)
    def come(self, own, way, is_answer_lost=False, task_id=""):
        own, name = own or self.deployed, f"r{len(self.runs)}"
        process = way if way in ("here", "there") else ""
        run = Run(own, own.token(name), task_id or name, way, process)
        self.runs.append(run)
        self.waiting.append(run)
        self.ask(run, is_answer_lost)
        self.report(run)

    @precondition(lambda self: self.retries)
    @rule(which=anybody)
    def retry_comes(self, which):
        self.come(None, "queued", task_id=self.retries.pop(which % len(self.retries)))

    @with_waiters
    @rule(which=anybody, is_answer_lost=flags)
    def look_again(self, which, is_answer_lost):
        self.look(one_of(self.waiting, which), is_answer_lost)

    @with_waiters
    @rule(which=anybody)
    def give_up(self, which):
        """If the lock was handed to the run, it uses up no start."""
        run = one_of(self.waiting, which)
        self.waiting.remove(run)
        self.report(run)
        is_declined = self.store.decline(KEY, run.token)
        self.store.release(KEY, run.token, may_wait=True)
        if is_declined:
            self.check_the_first_in_line()

    @with_runs
    @rule(which=anybody, is_retried=flags)
    def end(self, which, is_retried=False):
        run = one_of(self.running, which)
        self.running.remove(run)
        if is_retried:
            assert self.store.hold(KEY, run.token, LONG)
            self.retries.append(run.task_id)
        assert self.store.release(KEY, run.token)
        self.check_the_first_in_line()

    @with_runs
    @rule(which=anybody)
    def start_again_in_another_process(self, which):
        run = one_of(self.running, which)
        if not self.store.status(KEY).pause:
            self.running.remove(run)
            self.waiting.append(run)
            run.pid += 1
            self.ask(run, is_started_again=True)
            self.report(run)

    # What happens to them

    @precondition(lambda self: self.running or self.waiting)
    @rule(which=anybody)
    def kill(self, which):
        run = one_of(self.running + self.waiting, which)
        (self.running if run in self.running else self.waiting).remove(run)

    @rule(beats=st.sampled_from([1, 2, 3, 8]))
    def stall(self, beats):
        self.clock.advance(beats * BEAT)
        self.running = [run for run in self.running if run.until > self.clock()]

    @rule()
    def beat(self):
        self.stall(1)
        for run in self.running:
            assert self.store.renew(KEY, run.token, LONG)
            run.until = self.clock() + LONG
        for run in {run.process or run: run for run in reversed(self.waiting)}.values():
            self.look(run)

    @rule(seconds=st.sampled_from([SHORT, LONG]))
    def back_off(self, seconds):
        self.store.back_off(KEY, "w", 7, seconds)
        self.paused_until = max(self.paused_until, self.clock() + seconds)

    @rule(
        value=st.sampled_from([1, 3, (ONE,), (Rate(4, SHORT),), (Rate(2, LONG),)]),
        key=st.sampled_from([KEY, wildcard_of(KEY)]),
        is_ceiling=flags,
        seconds=st.sampled_from([LONG, SHORT]),
    )
    def set_override(self, value, key, is_ceiling, seconds):
        override = Override(value, is_ceiling, "ann", seconds)
        self.store.set_override(key, override)
        self.overrides[key, kind_of(override)] = override, self.clock() + seconds
        if key == KEY:
            self.check_the_first_in_line()

    @precondition(lambda self: self.overrides)
    @rule(which=anybody)
    def end_override(self, which):
        key, kind = one_of(list(self.overrides), which)
        _, until = self.overrides.pop((key, kind))
        assert self.store.end_override(key, kind) == (until > self.clock())
        if key == KEY:
            self.check_the_first_in_line()

    # What is promised

    def check_the_start(self, run, is_new):
        """``is_new``: no seat was kept for the run, nor did it have one before."""
        assert len({other.task_id for other in self.running}) == len(self.running)
        if any(not other.terms.seats for other in self.running):
            assert self.running == [run]
        assert self.paused_until < self.clock()
        if is_new:
            assert len(self.running) <= self.limit_for([other.terms for other in self.running])
        override = self.override("rate")
        for rate in self.rates_for(run.terms):
            # The store remembers a start for the periods that it knows of at that time.
            is_overridden = override and any(one.period >= rate.period for one in override.value)
            known = [
                start
                for start in self.starts_within(rate)
                if start.period >= rate.period or (is_overridden and start.override is override)
            ]
            assert len(known) < rate.starts, f"one start too many for {rate}"
        if self.rates_for(run.terms):
            period = max((rate.period for rate in run.terms.rates or ()), default=0.0)
            self.starts.append(Start(self.clock(), period, override))

    def check_the_first_in_line(self):
        """It does not wait beside a start that it may take. One may be left for a queued run."""
        line, seats = self.store.lines([KEY])[0], self.store.seats([KEY])[0]
        if (
            not line
            or self.store.status(KEY).pause
            or any(waiter.state == "queued" for waiter in line)
        ):
            return
        first = self.numbered[round(line[0].since * 1_000_000)]
        # Copies of a task id may differ in their terms, so assume the strictest.
        seated = [
            run.terms for run in self.runs if run.task_id in {s.holder.task_id for s in seats}
        ]
        has_room = not seats or len(seats) < self.limit_for([first.terms, *seated])
        heirs = sum(seat.holder.state == "handed_over" for seat in seats)
        rates = self.rates_for(first.terms)
        has_start = all(len(self.starts_within(rate)) + heirs < rate.starts for rate in rates)
        assert not (has_room and has_start), "the first in line could start"

    @invariant()
    def people_see_the_overrides(self):
        self.clock.now += TICK
        (limits,) = self.store.limits([KEY])
        expected = [self.override(kind) for kind in KINDS]
        assert [override and override.value for override in limits[1:]] == [
            e and e.value for e in expected
        ]

    def teardown(self):
        """Each run that waits is served in the end. Then nothing is left."""
        if sys.exc_info()[0]:
            return
        for _ in range(30 + 12 * len(self.runs)):
            while self.running:
                self.end(0)
            if self.waiting:
                self.beat()
        assert self.waiting == []
        self.clock.advance(SERVED_LIVES + LONG)
        assert list(self.store.statuses("singleton:")) == []

    # What the machine knows

    def override(self, kind):
        found = (self.overrides.get((key, kind), (None, 0.0)) for key in (KEY, wildcard_of(KEY)))
        return next((override for override, until in found if until > self.clock()), None)

    def limit_for(self, all_terms):
        own, override = min(terms.seats for terms in all_terms), self.override("limit")
        if not (own and override):
            return own or 1
        return min(override.value, own if override.is_ceiling else math.inf)

    def rates_for(self, own):
        override = self.override("rate") if own != PLAIN else None
        if override is None:
            return own.rates or ()
        return override.value + ((own.rates or ()) if override.is_ceiling else ())

    def starts_within(self, rate):
        return [start for start in self.starts if start.at > self.clock() - rate.period]

    # How runs talk to the store

    def ask(self, run, is_answer_lost=False, is_started_again=False):
        self.clock.now += TICK
        due_in = {"awake": None, "queued": SHORT}.get(run.way, 0.0)
        place = None if run.way == "never" else run.place._replace(due_in=due_in)
        request = LockRequest(KEY, run.token, LONG, Claimant(run.task_id, "w", run.pid), place)
        answer = self.store.acquire(request)
        if is_answer_lost:  # the run asks twice, and starts once
            answer = self.store.acquire(request)
        if answer.is_acquired or not place:
            self.waiting.remove(run)
        if answer.is_acquired:
            run.until = self.clock() + LONG
            self.running.append(run)
            self.check_the_start(run, is_new=not is_started_again)
        elif answer.place:
            run.place, self.numbered[answer.place.number] = answer.place, run
        if not answer.is_acquired and answer.is_rate_limited:
            assert 0 < answer.look_in <= max(rate.period for rate in self.rates_for(run.terms))

    def report(self, run):
        """Have the process of a parked run report all its runs. Returns them by owner token."""
        parked = [
            other for other in self.waiting if other.process == run.process and other.place.number
        ]
        if run.process:
            runs = sorted(
                ParkedRun(other.place.number, other.token, other.task_id) for other in parked
            )
            self.store.park([Parked(KEY, run.process, "w", 7, runs)])
        return {other.token: other for other in parked}

    def look(self, run, is_answer_lost=False):
        """A parked run asks only when its process is called. The process reports before that."""
        if not (run.process and run.place.number):
            self.ask(run, is_answer_lost)
            return
        parked, box = self.report(run), self.store.box_of(run.process, KEY)
        self.check_the_first_in_line()
        words = {call[1] for call in iter(lambda: self.store.await_call(box, 0), None)}
        for word in sorted(words):
            if word in parked:
                self.ask(parked[word], is_answer_lost)
            elif announced_in(word) is None:
                self.store.decline(KEY, word)
        self.report(run)
