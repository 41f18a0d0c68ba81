"""A grant that nobody could use counts as no start, and leaves the lock as it has found it."""

from __future__ import annotations

import asyncio
import threading
from contextlib import closing, contextmanager
from unittest.mock import patch

import pytest

from celery_singleton_lock import StoreError
from celery_singleton_lock.locking.inner_lease import InnerLease
from celery_singleton_lock.locking.store_lease import StoreLease
from celery_singleton_lock.locking.stores import store_from_url
from celery_singleton_lock.locking.stores.base import Claimant, LockRequest, Place
from celery_singleton_lock.locking.stores.client import connections
from celery_singleton_lock.locking.stores.terms import UNLIMITED, Rate, Terms
from support.patience import patient
from support.started.fleets import ClusterFleet, SentinelFleet
from support.started.managed_redis import ManagedRedis
from support.waiting import DEADLINE

KEY, INNER = (f"singleton:{{{number}}}:1:partner:{number}" for number in (7, 8))
HOUR = 3600.0
LIMITS = 1, 5, UNLIMITED


def request_of(name, limit=1, rates=(Rate(1, HOUR),), key=KEY, task_id=None):  # noqa: B008
    return LockRequest(
        key, Terms(limit, rates).token(name), HOUR, Claimant(task_id or name, "w", 7)
    )


@contextmanager
def losing_replies(store, method="acquire", is_lost=lambda *_: True):
    ask = getattr(store, method)

    def lose(*args):
        answer = ask(*args)
        if is_lost(*args):
            raise StoreError("the reply was lost")
        return answer

    with patch.object(store, method, lose):
        yield


def lose_grant(lease):
    with losing_replies(lease.store), pytest.raises(StoreError):
        lease.acquire()
    lease.release()


def starts(store, key=KEY):
    return sum(rate.used for rate in store.limits([key])[0].rates)


@pytest.mark.quick
@pytest.mark.parametrize("limit", LIMITS)
def test_after_a_lost_reply_the_start_is_there_for_the_next_try(store, limit):
    for attempt in range(10):
        lose_grant(StoreLease(store, request_of(f"lost-{attempt}", limit)))

    lease = StoreLease(store, request_of("used", limit))
    assert lease.acquire().is_acquired
    lease.release()
    assert store.acquire(request_of("one too many", limit)).is_rate_limited


@pytest.mark.parametrize("limit", LIMITS)
def test_the_next_run_in_line_gets_that_start(store, limit):
    unused = request_of("lost", limit)
    store.acquire(unused)
    store.acquire(request_of("next", limit)._replace(place=Place()))

    store.give_back(unused)

    assert store.holder(KEY).task_id == "next"


def test_the_start_of_a_killed_process_with_the_same_owner_token_stays(store):
    killed = request_of("run")
    store.acquire(killed)

    store.give_back(killed._replace(claimant=killed.claimant._replace(pid=8)))

    assert (starts(store), store.holder(KEY)) == (1, None)


def test_a_step_with_an_inner_lock_gives_its_start_back_too(store):
    terms = Terms(5, (Rate(1, HOUR),))
    step = InnerLease(store, request_of("step", key=INNER), KEY, terms)

    with losing_replies(store, "admit", lambda *args: args[1:]), pytest.raises(StoreError):
        step.acquire()
    assert starts(store) == 1
    step.release()

    assert (starts(store), store.holder(INNER)) == (0, None)


@pytest.mark.parametrize("limit", [1, 2])
def test_it_begins_no_minimum_hold(store, limit):
    lose_grant(StoreLease(store, request_of("lost", limit, ()), at_least_for=HOUR))

    assert store.holder(KEY) is None


@pytest.mark.parametrize("kept_for", ["retry", "minimum hold"])
@pytest.mark.parametrize("limit", [1, 2])
def test_a_lock_that_was_kept_for_the_run_is_kept_again(store, limit, kept_for):
    first = request_of("first", limit, (), task_id="order")
    store.acquire(first)
    if kept_for == "retry":
        store.hold(KEY, first.owner_token, 2 * HOUR)
    store.release(KEY, first.owner_token, at_least_for=HOUR)
    other = request_of("newer work", 1, ())
    before = store.acquire(other)

    for attempt in range(3):
        lose_grant(StoreLease(store, request_of(f"lost-{attempt}", limit, (), task_id="order")))

    after = store.acquire(other)
    assert (after.is_acquired, after.is_holder_queued) == (False, before.is_holder_queued)
    assert after.look_in == pytest.approx(before.look_in, abs=DEADLINE)
    assert store.acquire(request_of("retry", limit, (), task_id="order")).is_acquired


def test_a_task_whose_reply_was_lost_runs_under_a_rate_of_one_an_hour(box_office):
    office = box_office(lock_limit=1, lock_rate="1/h")
    office.buy.delay("gig", "Bob's")

    with losing_replies(office.store):
        office.run()
    office.run()

    assert office.ran == ["Bob's"]
    assert office.buy.lock("gig", 0).acquire() is None


def test_a_coroutine_that_is_cancelled_while_it_gets_the_lock_has_not_started(box_office):
    office = box_office(lock_limit=1, lock_rate="1/h")
    lock = office.buy.lock("gig", 0)
    is_granted, is_cancelled = threading.Event(), threading.Event()

    def is_lost(_):
        is_granted.set()
        return not is_cancelled.wait(DEADLINE)

    async def cancel():
        asking = asyncio.ensure_future(lock.acquire_async())
        await asyncio.to_thread(is_granted.wait, DEADLINE)
        asking.cancel()
        is_cancelled.set()
        with pytest.raises(asyncio.CancelledError):
            await asking

    with losing_replies(office.store, is_lost=is_lost):
        asyncio.run(cancel())

    assert starts(office.store, lock.key) == 0


@contextmanager
def one_address(query):
    with closing(ManagedRedis()) as managed:
        yield managed.url() + query, managed.hang


@contextmanager
def fleet_of(kind):
    with kind() as fleet:
        replicas = [node for node in fleet.servers if node.client().role()[0] == "slave"]
        yield fleet.url(), lambda: [replica.signal("SIGSTOP") for replica in replicas]


AT_NIGHT = pytest.mark.nightly(part="failovers")


@pytest.mark.parametrize(
    ("start", "how"),
    [
        (one_address, ""),
        (one_address, "?confirm=1"),
        (one_address, "?confirm=all"),
        pytest.param(fleet_of, SentinelFleet, marks=AT_NIGHT),
        pytest.param(fleet_of, ClusterFleet, marks=AT_NIGHT),
    ],
)
def test_a_grant_that_no_replica_confirms_is_undone_at_once(start, how, monkeypatch):
    with start(how) as (url, hang), closing(store_from_url(patient(url), "the test")) as store:
        store.acquire(request_of("warm", key=INNER))
        hang()
        monkeypatch.setattr(connections, "CONFIRMED_WITHIN", 0.01)

        with pytest.raises(StoreError, match="confirm"):
            store.acquire(request_of("unconfirmed"))

        assert (starts(store), store.holder(KEY)) == (0, None)
