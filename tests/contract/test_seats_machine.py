"""Whatever happens to a lock with seats: no limit is exceeded, no seat is idle, no run is lost."""

from __future__ import annotations

from contextlib import closing

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.stateful import run_state_machine_as_test

import released
from celery_singleton_lock.locking.stores import redis as redis_store
from celery_singleton_lock.locking.stores import store_from_url
from celery_singleton_lock.locking.stores.memory import MemoryStore
from fake_clock import FakeClock
from patience import patient
from released_store import ReleasedStore
from seats_machine import KEY, RedisSeatsMachine, SeatsMachine
from stopped_time import StoppedTime

pytestmark = pytest.mark.long


@pytest.fixture
def run_machine(pytestconfig):
    def run_machine(new_machine, examples):
        examples *= 30 if pytestconfig.getoption("long") else 1
        chosen = settings(max_examples=examples, suppress_health_check=list(HealthCheck))
        run_state_machine_as_test(new_machine, settings=chosen)

    return run_machine


@pytest.fixture
def clock(private_server, monkeypatch):
    with private_server.client(decode_responses=False, socket_timeout=30) as client:
        clock = StoppedTime(client)
        clock.govern(redis_store, monkeypatch)
        yield clock


@pytest.fixture
def store(private_server):
    with closing(store_from_url(private_server.url(), "the test")) as store:
        yield store


class OrderedAsRedis(MemoryStore):
    """While the clock stands still, seats have the same age. Redis orders those by owner token."""

    def _start_empty(self, epoch):
        super()._start_empty(epoch)
        lock_of = self._entries.lock

        def with_seats_in_order(key):
            if lock := lock_of(key):
                lock.seats = sorted(lock.seats, key=lambda each: (each.holder.since, each.made_for))
            return lock

        self._entries.lock = with_seats_in_order


class Twins:
    """Asks Redis and the store in memory. Both must give the same answer, and show the same."""

    def __init__(self, store, clock):
        self._redis, self._memory, self._clock = store, OrderedAsRedis(clock), clock
        #: An epoch of Redis → that of the store in memory.
        self._epochs = {}

    def __getattr__(self, name):
        if name in ("seats", "lines", "status", "holder", "box_of", "await_call"):
            return getattr(self._redis, name)

        def ask(*args, **kwargs):
            ours = getattr(self._redis, name)(*args, **kwargs)
            if name == "restore":
                args = (*args[:4], self._epochs[args[4]])
            if name == "force_release":
                holders = [each.holder for each in self._memory.seats([KEY])[0]]
                args = (
                    KEY,
                    *(each for each in holders if each.fencing_token == args[1].fencing_token),
                )
            self._compare(name, ours, getattr(self._memory, name)(*args, **kwargs))
            return ours

        return ask

    def lose_data(self):
        self._clock.client.flushdb()
        self._memory.lose_data()

    def _compare(self, name, ours, theirs):
        if name == "acquire":
            self._epochs[ours.epoch] = theirs.epoch
            ours, theirs = (
                (each.is_acquired, each.place and each.place.number) for each in (ours, theirs)
            )
        elif name == "restore":
            self._epochs[ours] = theirs
            ours, theirs = bool(ours), bool(theirs)
        assert ours == theirs
        assert shown_by(self._redis) == shown_by(self._memory)


def shown_by(store):
    seats = sorted((each.task_id, each.state, limit) for each, limit in store.seats([KEY])[0])
    return seats, store.lines([KEY])


def test_seats_in_memory_keep_their_promises(run_machine):
    def new_machine():
        clock = FakeClock()
        store = MemoryStore(clock)
        return SeatsMachine(store, clock, store.lose_data)

    run_machine(new_machine, 50)


def test_seats_in_redis_keep_their_promises_beside_an_earlier_release(
    run_machine, store, clock, release, private_server, monkeypatch
):
    def new_machine():
        clock.start_again()
        return RedisSeatsMachine(store, clock, clock.client.flushdb, old)

    clock.govern(released.module(release, "locking.stores.redis"), monkeypatch)
    with closing(ReleasedStore(release, patient(private_server.url()))) as old:
        run_machine(new_machine, 60)


def test_both_stores_give_the_same_seats_to_the_same_runs(run_machine, store, clock):
    def new_machine():
        clock.start_again()
        twins = Twins(store, clock)
        return SeatsMachine(twins, clock, twins.lose_data)

    run_machine(new_machine, 25)


def test_a_seat_that_stays_set_aside_for_a_run_calls_it_again(store, clock):
    """The first call has expired unread. The machine finds this order only now and then."""
    clock.start_again()
    state = RedisSeatsMachine(store, clock, clock.client.flushdb, store)
    state.begin(limit=2, crowd=["awake", "awake", "here"])
    state.force_release(is_old=False, which=0)
    state.stall(beats=2)
    state.force_release(is_old=False, which=0)
    state.come(is_answer_lost=False, newcomer=(None, "here", 5.0))

    state.beat()  # asserts that each run with a seat was called

    assert "handed_over" not in {each.state for each, _ in state.seats()}
