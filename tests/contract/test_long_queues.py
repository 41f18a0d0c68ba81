"""A unique task runs although each of its calls is queued for longer than its reservation lasts."""

from __future__ import annotations

from contextlib import nullcontext
from unittest.mock import patch

import pytest

from celery_singleton_lock import StoreError

pytestmark = pytest.mark.quick


def send_and_let_expire(office):
    result = office.buy.delay("gig", "Bob's")
    for key in office.buy.lock("gig", 0).key, *office.call_keys():
        office.store.cancel(key, result.id)
    return result


@pytest.mark.parametrize("policy", ["skip", "fail", "wait", "join", lambda conflict: "skip"])
@pytest.mark.parametrize("newer", ["Bob's", "Cy's"])
def test_a_call_does_not_give_way_to_a_newer_one_that_is_only_queued(box_office, policy, newer):
    office = box_office(lock_scope="one_in_total", on_conflict=policy)
    older = send_and_let_expire(office)
    office.buy.delay("gig", newer)

    office.run()

    assert older.successful()
    office.run()
    assert office.ran == ["Bob's", newer]
    assert office.buy.holder("gig", 0) is None


@pytest.fixture
def office(box_office):
    return box_office(lock_scope="one_in_total", on_conflict="skip")


@pytest.mark.parametrize("has_newer_its_own_key", [False, True])
def test_nor_does_one_that_had_reserved_its_own_key(office, has_newer_its_own_key):
    lock = office.buy.lock("gig", 0)
    with lock:
        older = send_and_let_expire(office)
    with lock if has_newer_its_own_key else nullcontext():
        office.buy.delay("gig", "Bob's")

    office.run()

    assert older.successful()


def test_the_queue_has_one_call_again_once_it_is_short(office):
    send_and_let_expire(office)
    lengths = []

    for _ in range(5):
        office.buy.delay("gig", "Bob's")
        lengths.append(office.queued())
        office.run()

    assert lengths == [2, 2, 1, 1, 1]


def test_no_third_caller_gets_in_between(office):
    older = send_and_let_expire(office)
    office.buy.delay("gig", "Bob's")
    cancel = office.store.cancel

    def cancel_and_call(*args):
        cancel(*args)
        office.buy.delay("gig", "Bob's")

    with patch.object(office.store, "cancel", cancel_and_call):
        office.run()

    assert older.successful()


def test_it_still_gives_way_to_a_newer_call_that_awaits_its_retry(office):
    older = send_and_let_expire(office)
    late = office.take()
    office.script = [lambda task: task.retry()]
    office.buy.delay("gig", "Bob's")
    office.run()

    office.run(late)

    assert older.state == "REVOKED"


def test_a_duplicate_that_was_published_in_an_outage_takes_no_reservation(office):
    first = office.buy.delay("gig", "Bob's")
    office.take()
    with patch.object(office.store, "reserve", side_effect=StoreError("down")):
        duplicate = office.buy.delay("gig", "Bob's")

    office.run()

    assert duplicate.state == "REVOKED"
    assert office.buy.holder("gig", 0).task_id == first.id
