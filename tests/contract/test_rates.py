"""Rates and overrides in both stores, by a clock that the test moves."""

from __future__ import annotations

from contextlib import closing
from itertools import count

import pytest

from celery_singleton_lock.locking.keys import lock_key, wildcard_of
from celery_singleton_lock.locking.stores import redis as redis_store
from celery_singleton_lock.locking.stores import store_from_url
from celery_singleton_lock.locking.stores.base import (
    Claimant,
    LockRequest,
    Parked,
    ParkedRun,
    Place,
    announced_in,
)
from celery_singleton_lock.locking.stores.limits import Override, RateUse
from celery_singleton_lock.locking.stores.memory import MemoryStore
from celery_singleton_lock.locking.stores.scripts.constants import (
    HANDED_OVER_FOR,
    LONGEST_DOZE,
    MOST_PASSES_IN_ALL,
)
from celery_singleton_lock.locking.stores.terms import UNLIMITED, Rate, Terms
from support.contract.dozing_line import BEAT, FOR_EVER, KEY, DozingLine
from support.contract.stopped_time import StoppedTime
from support.fake_clock import FakeClock

pytestmark = pytest.mark.quick

DAY, LINE = 86_400.0, "singleton:{7}:line:1:report:42"
with_and_without_seats = pytest.mark.parametrize("seats", [0, UNLIMITED], ids=["alone", "seats"])


class Runs:
    """Runs of one lock. Each has its name as its task id."""

    def __init__(self, store, clock, key=KEY):
        self.store, self.clock, self.key, self._names = store, clock, key, count()

    def ask(self, terms, name=None, place=None, ttl=FOR_EVER):
        name = name or f"r{next(self._names)}"
        self.clock.now += 2**-16
        return self.store.acquire(
            LockRequest(self.key, terms.token(name), ttl, Claimant(name, "w", 7), place)
        )

    def run(self, terms, times=1):
        """How many of so many short runs start now."""
        started = 0
        for name in (f"r{next(self._names)}" for _ in range(times)):
            started += self.ask(terms, name).is_acquired
            self.store.release(self.key, terms.token(name))
        return started

    def park(self, terms, *names):
        """Report these runs. Returns what their process is told."""
        runs = [ParkedRun(n, terms.token(name), name) for n, name in enumerate(names, 1)]
        self.store.park([Parked(self.key, "process", "w", 7, runs)])
        return self.words()

    def words(self):
        box = self.store.box_of("process", self.key)
        return [call[1] for call in iter(lambda: self.store.await_call(box, 0), None)]


@pytest.fixture
def in_redis(private_server, monkeypatch):
    url = private_server.url()
    with private_server.client() as client, closing(store_from_url(url, "the test")) as store:
        clock = StoppedTime(client)
        clock.govern(redis_store, monkeypatch)
        yield Runs(store, clock)


@pytest.fixture(params=["memory", "redis"])
def runs(request):
    clock = FakeClock()
    in_memory = Runs(MemoryStore(clock), clock)
    return in_memory if request.param == "memory" else request.getfixturevalue("in_redis")


@with_and_without_seats
def test_five_a_day_lets_five_start_at_once_and_no_day_has_more(runs, seats):
    terms = Terms(seats, (Rate(5, DAY),))
    assert runs.run(terms, 3) == 3
    runs.clock.advance(DAY - 60)
    assert runs.run(terms, 9) == 2

    refusal = runs.ask(terms)
    assert refusal.holder.how_held() == "at its rate limit (5 per 86400 s); next start in 60.0 s"
    assert (refusal.is_rate_limited, refusal.is_paused) == (True, False)

    runs.clock.advance(61)  # a window that began anew each day would let five start now
    assert runs.run(terms, 9) == 3


def test_uneven_arrivals_reach_the_rate(runs):
    terms, started = Terms(UNLIMITED, (Rate(10, 60.0),)), 0
    for calls, gap in [(10, 61), (1, 1), (9, 61), (4, 20), (6, 61), (10, 61)]:
        started += runs.run(terms, calls)
        runs.clock.advance(gap)

    assert started == 40


def test_two_rates_on_one_lock_are_both_enforced(runs):
    terms, started = Terms(UNLIMITED, (Rate(2, 1.0), Rate(5, 60.0))), []
    for _ in range(4):
        started.append(runs.run(terms, 9))
        runs.clock.advance(1.5)

    assert started == [2, 2, 1, 0]
    (limits,) = runs.store.limits([KEY])
    assert limits.rates == (
        RateUse(Rate(2, 1.0), 0, 0.0),
        RateUse(Rate(5, 60.0), 5, pytest.approx(54, abs=0.01)),
    )


def test_a_task_with_a_short_period_does_not_erase_the_starts_of_one_with_a_long_period(runs):
    slow, fast = Terms(2, (Rate(3, DAY),)), Terms(2, (Rate(100, 1.0),))
    runs.run(slow)
    for _ in range(2):
        runs.clock.advance(DAY / 3)
        runs.run(fast)
    runs.clock.advance(DAY / 4)

    assert runs.run(slow) == 0


@with_and_without_seats
def test_refusals_and_hand_overs_that_are_not_taken_use_up_no_start(runs, seats):
    terms = Terms(seats, (Rate(1, DAY),))
    runs.ask(Terms(), "writer")
    assert runs.run(terms, 3) == 0
    runs.store.release(KEY, "writer")

    assert runs.park(terms, "declines", "dies") == [terms.token("declines")]
    assert not runs.ask(terms).is_acquired  # the start is set aside
    runs.store.decline(KEY, terms.token("declines"))
    assert runs.words() == [terms.token("dies")]
    runs.clock.advance(HANDED_OVER_FOR + 0.1)

    assert runs.run(terms, 2) == 1


def test_no_more_runs_are_woken_than_may_start(runs):
    terms = Terms(UNLIMITED, (Rate(3, 60.0),))
    runs.run(terms)

    assert sorted(runs.park(terms, *"abcde")) == [terms.token("a"), terms.token("b")]


@with_and_without_seats
def test_the_first_in_line_is_notified_once_of_the_next_start_time(runs, seats):
    terms = Terms(seats, (Rate(1, 5.0),))
    runs.run(terms)
    assert runs.park(terms, "a") == []

    runs.clock.advance(4.5)
    assert [announced_in(wakeup) for wakeup in runs.park(terms, "a")] == [
        pytest.approx(0.5, abs=0.002)
    ]
    assert runs.park(terms, "a") == []

    runs.clock.advance(0.501)
    assert runs.park(terms, "a") == [terms.token("a")]


def test_parked_runs_do_not_starve_a_polling_run_under_a_rate(runs):
    terms, passed = Terms(UNLIMITED, (Rate(1, 1.0),)), 0
    runs.run(terms)
    runs.ask(terms, "polls", Place(due_in=60.0))
    for number in range(20):
        runs.clock.advance(1.1)
        later = Place(round(runs.clock() * 1_000_000))
        passed += runs.ask(terms, f"later{number}", later).is_acquired
        runs.store.release(KEY, terms.token(f"later{number}"), may_wait=True)

    assert passed <= MOST_PASSES_IN_ALL
    assert runs.ask(terms, "polls", Place()).is_acquired


@pytest.mark.parametrize("seats", [0, 1])
def test_a_lock_stays_kept_for_a_retry_that_waits_for_the_rate(runs, seats):
    terms = Terms(seats, (Rate(1, 60.0),))
    runs.ask(terms, "a")
    runs.store.hold(KEY, terms.token("a"), 5.0)
    runs.store.release(KEY, terms.token("a"))
    assert runs.ask(terms, "a", ttl=5.0).is_rate_limited
    runs.clock.advance(61)

    assert not runs.ask(terms, "b").is_acquired
    assert runs.ask(terms, "a").is_acquired


def test_a_back_off_never_shortens_a_pause(runs):
    runs.store.pause(KEY, "ann", 7, 600.0)
    runs.store.back_off(KEY, "a body", 8, 2.0)
    assert runs.store.status(KEY).pause.worker == "ann"

    runs.store.back_off(KEY, "a body", 8, 900.0)
    runs.store.back_off(KEY, "another", 9, 1.0)
    pause = runs.store.status(KEY).pause
    assert (pause.worker, pause.ttl_left) == ("a body", pytest.approx(900))


@pytest.mark.parametrize(
    ("own", "of_task", "of_lock", "allowed"),
    [
        (2, None, 5, 5),
        (5, None, 2, 2),
        (1, None, 3, 3),
        (0, None, 3, 1),
        (2, (5, True), None, 2),
        (5, (2, True), None, 2),
        (2, (5, False), None, 5),
        (UNLIMITED, (4, True), None, 4),
        (2, (1, True), 3, 3),
    ],
)
def test_the_effective_limit_follows_the_precedence_of_overrides(
    runs, own, of_task, of_lock, allowed
):
    if of_task:
        runs.store.set_override(wildcard_of(KEY), Override(*of_task, "ann", 60.0))
    if of_lock:
        runs.store.set_override(KEY, Override(of_lock, False, "bob", 60.0))

    assert sum(runs.ask(Terms(own)).is_acquired for _ in range(9)) == allowed


def test_a_lower_limit_stops_no_run_and_a_higher_one_wakes_the_line(runs):
    terms = Terms(2)
    runs.ask(terms, "a"), runs.ask(terms, "b")
    runs.store.set_override(KEY, Override(1, False, "ann", 60.0))
    assert runs.store.renew(KEY, "2.b", 60.0)
    runs.store.release(KEY, "2.a")
    assert runs.park(terms, *"cdef") == []

    runs.store.set_override(KEY, Override(4, False, "ann", 60.0))

    assert sorted(runs.words()) == ["2.c", "2.d", "2.e"]


def test_starts_under_a_raised_rate_still_count_after_the_override_ends(runs):
    terms = Terms(UNLIMITED, (Rate(2, 60.0),))
    runs.store.set_override(KEY, Override((Rate(5, 1.0),), False, "ann", 10.0))
    assert runs.run(terms, 9) == 5

    runs.clock.advance(30)

    assert runs.run(terms) == 0


def test_the_log_of_starts_holds_one_period_and_then_expires(in_redis):
    terms, client = Terms(UNLIMITED, (Rate(50, 1.0),)), in_redis.clock.client
    for _ in range(5):
        assert in_redis.run(terms, 60) == 50
        in_redis.clock.advance(1.0005)
        in_redis.clock.now += 0.01
    in_redis.run(terms, 50)
    assert client.zcard(f"{LINE}:starts") == 50

    in_redis.clock.advance(2)
    assert list(in_redis.clock.expiries()) == ["singleton:{7}:fencing"]


@with_and_without_seats
@pytest.mark.parametrize("period", [4.0, 9.5, 20.0, 23.5, 25.0, 35.0, 50.0])
def test_processes_doze_while_they_wait_for_a_rate_and_wake_in_time(in_redis, seats, period):
    line = DozingLine(in_redis.store, in_redis.clock, terms=Terms(seats, (Rate(1, period),)))
    line.enter(line.token("first"), ttl=FOR_EVER)
    if not seats:
        line.store.release(KEY, line.token("first"))
    line.join(5)

    assert period <= line.seconds_until_served() <= period + BEAT
    assert line.living[0].reports <= 5 + period / 5


#: Why a run with a limit or a rate waits → its terms, and an override.
AT_REST = {
    "for its rate": (Terms(0, (Rate(1, DAY),)), None),
    "for its rate, beside free seats": (Terms(UNLIMITED, (Rate(1, DAY),)), None),
    "for the holder, with starts to spare": (Terms(0, (Rate(9, DAY),)), None),
    "for a seat, with starts to spare": (Terms(2, (Rate(9, DAY),)), 1),
    "for an operator's rate": (Terms(5), (Rate(1, DAY),)),
    "for an operator's limit": (Terms(5), 1),
}


@pytest.mark.parametrize("why", AT_REST)
def test_waiting_with_a_rate_or_an_override_costs_what_waiting_for_a_lock_costs(in_redis, why):
    terms, override = AT_REST[why]
    line = DozingLine(in_redis.store, in_redis.clock, terms=terms)
    if override:
        line.store.set_override(wildcard_of(KEY), Override(override, True, "ann", DAY))
    line.enter(line.token("first"), ttl=FOR_EVER)
    if why == "for its rate":
        line.store.release(KEY, line.token("first"))
    line.join(2)

    line.wait_for(3 * LONGEST_DOZE)

    assert {(process.reports, process.repeats) for process in line.living} == {(1, 3)}


@with_and_without_seats
def test_a_doze_is_not_renewed_once_the_rate_allows_a_start(in_redis, seats):
    """No script runs at that time, and the process may be late to ask."""
    line = DozingLine(in_redis.store, in_redis.clock, terms=Terms(seats, (Rate(2, 9.5),)))
    for name in "first", "second":
        line.enter(line.token(name), ttl=FOR_EVER)
        if not seats:
            line.store.release(KEY, line.token(name))
    line.join(1)
    (process,) = line.living

    line.clock.advance(9.75)

    assert not line.store.doze_on(process.name, {KEY: process.dozes.of(KEY)})


@pytest.mark.parametrize("dozes", [1.2, 2.1, 2.5])
def test_processes_that_doze_notice_the_end_of_an_override(in_redis, dozes):
    line = DozingLine(in_redis.store, in_redis.clock, terms=Terms(2))
    line.store.set_override(wildcard_of(KEY), Override(1, True, "ann", dozes * LONGEST_DOZE))
    line.enter(line.token("first"), ttl=FOR_EVER)
    line.join(5)

    assert 0 <= line.seconds_until_served() - dozes * LONGEST_DOZE <= BEAT


def test_rates_and_overrides_work_in_each_kind_of_store(store):
    """By the real clock: in a cluster, and for a user who may do nothing but lock."""
    key = lock_key("singleton:", "report", 42)
    runs, terms = Runs(store, FakeClock(), key), Terms(UNLIMITED, (Rate(2, DAY),))
    assert runs.run(terms, 3) == 2
    store.set_override(wildcard_of(key), Override((Rate(3, DAY),), False, "ann", DAY))
    assert runs.run(terms, 3) == 1

    (limits,) = store.limits([key])
    assert [(use.rate, use.used) for use in limits.rates] == [(Rate(3, DAY), 3)]
    assert (limits.rate_override.set_by, limits.rate_override.is_of_task) == ("ann", True)
    assert {status.key for status in store.statuses("singleton:")} == {key, wildcard_of(key)}
    assert store.end_override(wildcard_of(key), "rate")
    store.back_off(key, "a body", 7, DAY)
    assert runs.ask(terms).is_paused
