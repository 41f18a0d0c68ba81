"""Where only a rate limits a lock, code that holds it already makes a start with each request."""

from __future__ import annotations

import asyncio
import math

import pytest

from celery_singleton_lock import ConfigurationError, LockHeldError, lock, locks
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.locking.store_lease import new_owner_token
from celery_singleton_lock.locking.stores.base import Claimant, LockRequest, Place

pytestmark = pytest.mark.quick

QUOTA = {"lock_limit": math.inf, "lock_rate": "4/h"}
NO_WAIT = {"singleton_longest_wait": 0}


def by_block(task):
    with task.lock("gig", "page"):
        return True


def by_acquire(task):
    lease = task.lock("gig", "page").acquire()
    return bool(lease and lease.release())


def by_apply(task):
    return task.apply(("gig", "page")).successful()


def count_requests(request, task):
    allowed = 0
    for _ in range(10):
        try:
            allowed += request(task)
        except LockHeldError:
            continue
    return allowed


@pytest.mark.parametrize("request_page", [by_block, by_acquire, by_apply])
@pytest.mark.parametrize(
    ("outer", "allowed"),
    [
        (QUOTA, 3),
        ({"lock_limit": 2, "lock_rate": "4/h"}, 3),
        ({"lock_limit": 1, "lock_rate": "4/h"}, 3),
        ({"lock_limit": 1}, 4),
        ({**QUOTA, "lock_scope": "workflow"}, 3),
    ],
    ids=str,
)
def test_each_request_inside_a_task_counts(box_office, outer, allowed, request_page):
    office = box_office(NO_WAIT, **QUOTA)
    export = office.define("export", **outer)
    office.script = [lambda task: (count_requests(request_page, office.buy), task.lease.is_lost)]

    result = export.delay("gig", "all")
    office.run()

    assert result.result == [allowed, False]
    assert office.buy.lock("gig", "").holders() == []


@pytest.mark.parametrize("option", QUOTA)
def test_it_counts_if_a_callable_gives_the_terms(box_office, option):
    office = box_office(NO_WAIT, **QUOTA | {option: lambda event, order: QUOTA[option]})
    office.script = [lambda task: count_requests(by_block, task) + count_requests(by_apply, task)]

    assert office.buy.apply(("gig", "all")).get() == 3


def test_it_counts_inside_a_mutex_if_a_callable_gives_the_limit(box_office):
    office = box_office(NO_WAIT, **QUOTA | {"lock_limit": lambda event, order: math.inf})

    with lock(office.app, "events", "gig"):
        assert count_requests(by_block, office.buy) == 4


@pytest.mark.parametrize("limit", [1, 2, lambda event, order: 2])
def test_with_another_limit_the_lock_is_only_entered_again(box_office, limit):
    office = box_office(NO_WAIT, lock_limit=limit, lock_rate="1/h")

    with office.buy.lock("gig", "all"):
        assert count_requests(by_block, office.buy) == count_requests(by_apply, office.buy) == 10


@pytest.mark.parametrize("is_exclusive", [False, True])
def test_a_coroutine_counts_too(box_office, is_exclusive):
    office = box_office(NO_WAIT, **QUOTA)
    page = office.buy.lock("gig", "page")

    async def export():
        async with lock(office.app, "events", "gig") if is_exclusive else page:
            leases = [await page.acquire_async() for _ in range(10)]
            return [await lease.release_async() for lease in leases if lease]

    assert asyncio.run(export()) == [True] * (4 if is_exclusive else 3)


@pytest.mark.parametrize("is_exclusive", [False, True])
def test_the_retry_of_a_nested_call_counts(box_office, is_exclusive):
    office = box_office(NO_WAIT, **QUOTA)
    office.script = [lambda task: task.retry(countdown=0)] * 2

    with lock(office.app, "events", "gig") if is_exclusive else office.buy.lock("gig", "all"):
        assert by_apply(office.buy)
        assert count_requests(by_block, office.buy) == (1 if is_exclusive else 0)


@pytest.mark.parametrize("request_page", [by_block, by_apply])
@pytest.mark.parametrize("obstacle", ["a waiting mutex", "an operator's limit"])
def test_a_request_never_waits_for_what_waits_for_its_task(box_office, obstacle, request_page):
    office = box_office(**QUOTA, lock_wait_timeout=5)
    outer = office.buy.lock("gig", "all")

    with outer:
        if obstacle == "a waiting mutex":
            waiter = LockRequest(outer.key, new_owner_token(), 60.0, Claimant("w", "", 1), Place())
            assert not AppLocks.of(office.app).store.acquire(waiter).is_acquired
        else:
            locks(office.app).set_limit(outer.key, seconds=60, limit=1)

        assert [request_page(office.buy) for _ in range(3)] == [True] * 3
        assert len(outer.holders()) == 1
        assert locks(office.app).limits([outer.key])[0].rates[0].used == 4


@pytest.mark.parametrize("is_exclusive", [False, True])
def test_a_pause_stops_the_requests_of_a_running_task(box_office, is_exclusive):
    office = box_office(NO_WAIT, **QUOTA)

    with lock(office.app, "events", "gig") if is_exclusive else office.buy.lock("gig", "all"):
        locks(office.app).pause(office.buy, 60)
        assert count_requests(by_block, office.buy) == 0


@pytest.mark.parametrize("store_setup", ["redis"], indirect=True)  # its time passes by itself
@pytest.mark.parametrize("is_exclusive", [False, True])
def test_a_request_waits_until_the_rate_allows_it(box_office, is_exclusive):
    office = box_office(lock_limit=math.inf, lock_rate="1/0.1s")
    page = office.buy.lock("gig", "page")
    starts = []

    with lock(office.app, "events", "gig") if is_exclusive else page:
        for _ in range(4):
            with page as lease:
                starts.append(lease.fencing_token / 1_000_000)  # the store's time of the grant

    assert starts[-1] - starts[0] > 0.2


def test_a_mutex_inside_a_quota_is_refused_with_advice_that_keeps_it(box_office):
    office = box_office(**QUOTA)

    with office.buy.lock("gig", "all"), pytest.raises(ConfigurationError) as raised:
        lock(office.app, "events", "gig").acquire()

    assert str(raised.value).endswith("use lock_limit=1 in both places")
