"""A direct call does not wait for a retry of its own task, and lets nothing else pass that."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from celery_singleton_lock import LockHeldError, lock
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.locking.stores.base import Claimant, LockRequest, Place
from support.waiting import DEADLINE, wait_until

pytestmark = [
    pytest.mark.quick,
    pytest.mark.parametrize("store_setup", ["memory", "redis"], indirect=True),
]

NO_WAIT = {"singleton_longest_wait": 0}
BY_SETTING = NO_WAIT | {"singleton_lock_on_retry": "hold"}
UNIQUE = {"lock_scope": "one_in_total", "lock_name": None}
TASKS = {
    "unique": (NO_WAIT, UNIQUE | {"lock_args": None, "on_conflict": None}),
    "wait": (NO_WAIT, UNIQUE),
    "skip": (NO_WAIT, UNIQUE | {"on_conflict": "skip"}),
    "join": (NO_WAIT, UNIQUE | {"on_conflict": "join"}),
    "setting": (BY_SETTING, {"lock_name": None}),
    "setting and rerun": (BY_SETTING, {"lock_name": None, "on_conflict": "rerun"}),
    "setting and rate": (BY_SETTING, {"lock_name": None, "lock_rate": "9/h", "lock_limit": 1}),
}
CALLS = {
    "a function": lambda task: task("mug", 10),
    "a signature": lambda task: task.s("mug", 10)(),
    "chunks": lambda task: task.chunks([("mug", 10)], 1).group().apply().get()[0][0],
}


def retry(task):
    raise task.retry(countdown=180)


def awaiting_retry(box_office, conf, options):
    """An office whose first call has failed. Returns it, that call, and the retry's message."""
    office = box_office(conf, **options)
    office.script = [retry]
    first = office.buy.delay("mug", 10)
    office.run()
    return office, first, office.take()


@pytest.mark.parametrize("how", CALLS)
@pytest.mark.parametrize("name", TASKS)
def test_it_runs_at_once_and_the_lock_is_kept_for_the_retry_again(box_office, name, how):
    office, first, message = awaiting_retry(box_office, *TASKS[name])
    before = office.buy.holder("mug", 10)
    office.script = [lambda task: task.lease.fencing_token] * 2

    tokens = [CALLS[how](office.buy) for _ in range(2)]

    after = office.buy.holder("mug", 10)
    assert before.fencing_token < tokens[0] < tokens[1]
    assert (after.task_id, after.state) == (first.id, "kept")
    assert 180 < after.ttl_left <= before.ttl_left
    assert office.buy.lock("mug", 10).acquire() is None
    office.run(message)
    assert (first.state, office.buy.holder("mug", 10)) == ("SUCCESS", None)


def test_a_coroutine_does_too(box_office):
    office, _, _ = awaiting_retry(box_office, *TASKS["wait"])

    async def later(event, order):
        return order

    with patch.object(type(office.buy), "run", staticmethod(later)):
        assert asyncio.run(office.buy("mug", 15)) == 15


def test_a_newer_call_still_waits_for_the_retry(box_office):
    office, _, message = awaiting_retry(box_office, {}, UNIQUE)
    office.buy.delay("mug", 20)
    office.run()

    office.buy("mug", 15)
    office.run()
    office.run(message)
    office.run_all()

    assert office.ran == [10, 15, 10, 20]


@pytest.mark.parametrize("when", ["meanwhile", "afterwards"])
def test_equal_calls_are_still_duplicates_of_the_retry(box_office, when):
    office, first, message = awaiting_retry(box_office, *TASKS["unique"])

    def call_again(*_):
        with ThreadPoolExecutor(1) as caller:
            assert caller.submit(office.buy.delay, "mug", 10).result().id == first.id
        by_name = office.app.send_task("buy", ("mug", 10))
        office.run_in_other_slot()
        assert by_name.state == "REVOKED"

    office.script = [call_again] if when == "meanwhile" else []
    office.buy("mug", 10)
    if when == "afterwards":
        call_again()

    office.run(message)
    assert (len(office.ran), first.state) == (3, "SUCCESS")


@pytest.mark.parametrize("name", TASKS)
def test_nothing_overlaps_with_it_not_even_the_retry(box_office, name):
    office, first, message = awaiting_retry(box_office, *TASKS[name])

    def try_others(task):
        office.run_in_other_slot(message)
        with ThreadPoolExecutor(1) as other, pytest.raises(LockHeldError):
            other.submit(task, "mug", 10).result()
        return len(office.ran)

    office.script = [try_others]
    assert office.buy("mug", 10) == 2

    office.run_all()
    assert (len(office.ran), first.state) == (3, "SUCCESS")


def test_it_gets_the_lock_when_the_attempt_that_it_waits_for_has_failed(box_office):
    office = box_office(**UNIQUE)
    key = office.buy.lock("mug", 10).key
    calls = []

    def fail_later(task):
        calls.append(caller.submit(task, "mug", 15))
        wait_until(lambda: asked.call_count > 3, "it has waited long enough to doze")
        assert office.store.status(key).waiting == 1
        retry(task)

    office.script = [fail_later]
    office.buy.delay("mug", 10)
    with (
        ThreadPoolExecutor(1) as caller,
        patch.object(office.store, "await_turn") as asked,
        patch.object(office.store, "doze", return_value=False) as doze,
    ):
        office.run()
        assert calls[0].result(DEADLINE) == 15

    doze.assert_not_called()


def test_a_loop_of_them_does_not_keep_out_a_retry_that_has_come(box_office):
    office, first, message = awaiting_retry(box_office, *TASKS["wait"])
    office.script = [lambda task: office.run_in_other_slot(message)]
    office.buy("mug", 15)

    assert_waits(lambda: office.buy("mug", 16), first)
    office.run_all()
    assert office.buy("mug", 16) == 16


def test_it_shows_as_a_manual_lock_and_the_retry_as_before(box_office, let_time_pass):
    office, _, _ = awaiting_retry(box_office, *TASKS["wait"])
    let_time_pass(1)
    before = office.buy.holder("mug", 10)
    office.script = [lambda task: task.holder("mug", 10)]

    meanwhile = office.buy("mug", 15)

    assert (meanwhile.task_id, meanwhile.state) == ("", "held")
    assert meanwhile.since > before.since
    assert office.buy.holder("mug", 10) == replace(before, fencing_token=meanwhile.fencing_token)


def test_one_that_the_rate_refuses_does_not_shorten_the_hold(box_office):
    options = {"lock_name": None, "lock_rate": "1/m", "lock_limit": 1}
    office, _, _ = awaiting_retry(box_office, BY_SETTING, options)

    with pytest.raises(LockHeldError, match="rate"):
        office.buy("mug", 15)

    assert office.buy.holder("mug", 10).ttl_left > 180


@pytest.mark.parametrize("name", ["unique", "wait"])
def test_a_call_is_not_dropped_for_a_retry_that_was_revoked_meanwhile(box_office, name):
    office, _, message = awaiting_retry(box_office, {}, TASKS[name][1] | {"ignore_result": True})

    def revoke_and_call(task):
        office.hands.request(message).give_up()
        with ThreadPoolExecutor(1) as caller:
            assert not caller.submit(task.delay, "mug", 10).result().is_duplicate

    office.script = [revoke_and_call]
    office.buy("mug", 10)
    office.run_all()

    assert len(office.ran) == 3


def test_it_is_free_afterwards_if_the_retry_was_revoked_meanwhile(box_office):
    office, _, message = awaiting_retry(box_office, *TASKS["wait"])
    office.script = [lambda task: office.hands.request(message).give_up()]

    office.buy("mug", 15)

    assert office.buy.holder("mug", 10) is None


def test_a_grant_that_was_never_used_leaves_it_kept(box_office):
    office, first, _ = awaiting_retry(box_office, *TASKS["wait"])
    key = office.buy.lock("mug", 10).key
    request = LockRequest(key, "caller", 30, Claimant("", "web", 1), may_borrow=True)

    for _ in range(2):  # as if the first reply was lost
        assert office.store.acquire(request).is_acquired
    AppLocks.of(office.app).store.give_back(request)

    assert (office.store.holder(key).task_id, office.store.holder(key).state) == (first.id, "kept")
    assert office.buy("mug", 15) == 15


def test_it_waits_for_a_minimum_hold(box_office, let_time_pass):
    office, _, _ = awaiting_retry(box_office, NO_WAIT, UNIQUE | {"lock_min_hold_from_start": 30})

    let_time_pass(29)
    with pytest.raises(LockHeldError):
        office.buy("mug", 15)
    let_time_pass(2)
    assert office.buy("mug", 15) == 15


def assert_waits(call, first):
    with pytest.raises(LockHeldError, match=f"is kept for a retry of task {first.id}") as error:
        call()
    assert (error.value.holder.task_id, error.value.holder.state) == (first.id, "kept")


@pytest.mark.parametrize(
    "chosen",
    [
        {"lock_on_retry": "hold"},
        {"lock_name": "prices"},
        {"lock_name": "buy"},
        {"lock_scope": None, "lock_limit": lambda event, order: 1},
    ],
    ids=["lock_on_retry", "lock_name", "its own name", "lock_limit"],
)
def test_it_waits_if_the_task_has_chosen_that_and_its_error_says_why(box_office, chosen):
    office, first, _ = awaiting_retry(box_office, BY_SETTING, UNIQUE | chosen)

    assert_waits(lambda: office.buy("mug", 15), first)


def test_no_other_task_and_no_manual_lock_borrows_it(box_office):
    office, first, _ = awaiting_retry(box_office, *TASKS["wait"])
    other = office.define("other", **UNIQUE | {"lock_name": "buy"})

    assert_waits(lambda: other("mug", 15), first)
    assert_waits(office.buy.lock("mug", 15).__enter__, first)
    assert_waits(lock(office.app, "buy", "mug").__enter__, first)


def test_it_does_not_borrow_from_another_task_that_has_named_its_lock(box_office):
    office, _, message = awaiting_retry(box_office, *TASKS["wait"])
    key = office.buy.lock("mug", 10).key
    other = LockRequest(key, "its token", 30, Claimant("other", "worker", 1), place=Place())
    office.store.acquire(other)
    office.run(message)  # which hands the lock over, with all the fields of its hash

    assert office.store.acquire(other).is_acquired
    office.store.hold(key, other.owner_token, 180)
    office.store.release(key, other.owner_token)

    assert_waits(lambda: office.buy("mug", 15), SimpleNamespace(id="other"))


def test_a_minimum_hold_is_not_called_a_retry(box_office):
    office = box_office(NO_WAIT, lock_min_hold_from_start=30)
    office.buy.delay("mug", 10)
    office.run()

    with pytest.raises(LockHeldError, match="is still locked after the end of task"):
        office.buy("mug", 15)
