"""A new call that only an outage of the store has delayed can still be a duplicate (R5)."""

from __future__ import annotations

import time
from unittest.mock import patch

import pytest

from celery_singleton_lock import StoreError, locks
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.messages.headers import HEADER
from support.contract.scope_fleet import dies, dies_once_it_is_stored


@pytest.fixture
def office(box_office):
    return box_office(on_conflict="skip")


def deliver_each_once(office):
    for _ in range(office.queued()):
        office.run_in_other_slot()


def go_through_outage(office):
    with patch.object(office.store, "acquire", side_effect=StoreError("down", is_unsent=True)):
        for _ in range(3):
            deliver_each_once(office)


def delayed(office, count, **options):
    calls = [office.buy.apply_async(("gig", "tick"), **options) for _ in range(count)]
    go_through_outage(office)
    assert office.queued() == count
    return calls


def hold(office, task, order, ending=dies):
    """Leave the lock held by a run of this call."""
    office.script = [ending]
    task.delay("gig", order)
    with patch.object(AppLocks, "start_renewing"):  # so this process does not know the lock
        office.run()


@pytest.mark.parametrize("lock_args", [None, "event", lambda event, order: event])
@pytest.mark.parametrize(
    ("policy", "state"), [("skip", "REVOKED"), ("fail", "FAILURE"), (lambda _: "skip", "REVOKED")]
)
def test_equal_calls_end_while_the_first_of_them_runs(box_office, lock_args, policy, state):
    office = box_office(on_conflict=policy, lock_args=lock_args)
    first, *others = delayed(office, 12)
    office.script = [lambda _: deliver_each_once(office)]

    office.run_all()

    assert office.ran == ["tick"]
    assert {(call.state, call.result.holder.task_id) for call in others} == {(state, first.id)}


def test_an_equal_run_that_began_before_the_outage_counts_too(office):
    hold(office, office.buy, "tick")
    (call,) = delayed(office, 1)

    office.run()

    assert call.state == "REVOKED"


OTHER_OBSTACLES = {
    "other arguments": lambda office: hold(office, office.buy, "other"),
    "another task": lambda office: hold(office, office.define("sell", on_conflict="skip"), "tick"),
    "a finished run": lambda office: hold(office, office.buy, "tick", dies_once_it_is_stored),
    "a pause": lambda office: locks(office.app).pause(office.buy.lock("gig", "").key, 600),
}


@pytest.mark.parametrize("obstacle", OTHER_OBSTACLES)
def test_one_of_them_waits_if_the_holder_does_not_do_their_work(office, obstacle, monkeypatch):
    monkeypatch.setattr("celery_singleton_lock.body.conflict.MAX_BLOCKING_WAIT", 0.01)
    OTHER_OBSTACLES[obstacle](office)
    calls = delayed(office, 3)

    deliver_each_once(office)
    deliver_each_once(office)

    assert [call.state for call in calls] == ["PENDING", "REVOKED", "REVOKED"]
    assert office.queued() == 1


def test_different_calls_with_one_lock_all_run(office):
    for order in range(5):
        office.buy.delay("gig", order)
    go_through_outage(office)
    office.script = [lambda _: deliver_each_once(office)]

    office.run_all()

    assert sorted(office.ran) == list(range(5))
    assert office.call_keys() == []


EXEMPTIONS = {
    "a retry": lambda message: message.headers.update(retries=1),
    "redelivered": lambda message: message.delivery_info.update(redelivered=True),
    "requeued without a count of outages": lambda message: message.headers[HEADER].pop(),
}


@pytest.mark.parametrize("exemption", EXEMPTIONS)
def test_other_calls_are_not_skipped_even_after_one_more_outage(office, exemption):
    hold(office, office.buy, "tick")
    (call,) = delayed(office, 1)
    message = office.take()
    EXEMPTIONS[exemption](message)

    with patch.object(office.store, "acquire", side_effect=StoreError("down", is_unsent=True)):
        office.run(message)
    office.run()

    assert (call.state, office.queued()) == ("PENDING", 1)


def test_under_wait_every_call_runs(box_office):
    office = box_office(on_conflict="wait")
    delayed(office, 4)
    office.script = [lambda _: deliver_each_once(office)]

    office.run_all()

    assert office.ran == ["tick"] * 4


@pytest.mark.parametrize("is_alive", [True, False])
def test_a_holder_without_a_result_counts_only_if_it_has_renewed_its_lock(box_office, is_alive):
    office = box_office(on_conflict="skip", ignore_result=True, lock_ttl=3600)
    claims = []
    hold(office, office.buy, "tick", lambda task: claims.append(task.lease.claim) or dies(task))
    delayed(office, 3)
    time.sleep(0.01)  # the store counts whole ms
    office.store.renew_many([claims[0]._replace(ttl=3600 if is_alive else 1800)])

    deliver_each_once(office)

    assert office.queued() == (0 if is_alive else 1)


def test_calls_that_their_caller_could_not_deduplicate_wait_as_one(box_office):
    office = box_office(on_conflict="skip", lock_scope="one_in_total")
    hold(office, office.buy, "other")
    with patch.object(office.store, "reserve", side_effect=StoreError("down")):
        calls = delayed(office, 3)

    deliver_each_once(office)

    assert [call.state for call in calls] == ["PENDING", "REVOKED", "REVOKED"]
