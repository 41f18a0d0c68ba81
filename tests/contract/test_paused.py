"""Equal calls that pile up in a pause become one run, and no call is dropped for nothing."""

from __future__ import annotations

from datetime import datetime, timedelta, timezone

import pytest

from celery_singleton_lock.messages.headers import RESERVED
from support.contract.both_stores import clock, store_and_clock
from support.contract.both_stores import store_by_stopped_clock as store
from support.unit.one_worker import RUNS, SKIPPED, OneWorker

__all__ = ["clock", "store", "store_and_clock"]

pytestmark = pytest.mark.quick


@pytest.fixture
def paused(store):
    def paused(*args, **options):
        worker = OneWorker(store, *args, **options)
        store.pause(worker.key, "ann", 7, 600.0)
        return worker

    return paused


def within(seconds):
    return seconds and (datetime.now(timezone.utc) + timedelta(seconds=seconds)).isoformat()


@pytest.mark.parametrize("limit", [1, 3])
@pytest.mark.parametrize(("policy", "state"), [("skip", SKIPPED), ("fail", "FAILURE")])
def test_equal_calls_become_one_run_and_different_calls_all_wait(
    paused, store, policy, state, limit
):
    worker = paused(policy, lock_limit=limit)

    states = [worker.receives(f"t{n}", value) for n, value in enumerate("aabab")]
    assert states == ["waits", state, "waits", state, state]
    assert worker.app.AsyncResult("t4").result.holder.task_id == "t2"
    assert worker.drains() == ["waits"] * 2
    store.resume(worker.key)

    assert worker.drains() == [RUNS] * 2


@pytest.mark.parametrize("policy", ["wait", lambda conflict: "skip"])
def test_under_other_policies_equal_calls_all_wait(paused, policy):
    worker = paused(policy)

    assert [worker.receives(name) for name in "ab"] == ["waits"] * 2


@pytest.mark.parametrize("sent", [{"retries": 1}, {"delivery_info": {"redelivered": True}}])
def test_a_run_whose_body_may_have_begun_is_no_duplicate(paused, store, sent):
    worker = paused()
    worker.receives("first")
    worker.receives("again", **sent)
    store.resume(worker.key)

    assert worker.drains() == [RUNS] * 2


def test_a_call_from_an_earlier_pause_does_not_deduplicate_calls_in_the_next_pause(paused, store):
    worker = paused()
    worker.receives("first")
    store.resume(worker.key)
    worker.drains()
    store.pause(worker.key, "ann", 7, 600.0)

    assert worker.receives("second") == "waits"


def test_a_revoked_call_does_not_deduplicate_later_calls(paused, store):
    worker = paused()
    worker.receives("first")

    store.cancel(worker.requeued[0]["headers"][RESERVED], "first")  # as its worker does

    assert worker.receives("second") == "waits"


@pytest.mark.parametrize(
    ("first", "second", "survivor"),
    [(None, 5, "a"), (60, 5, "a"), (900, None, "a"), (5, 60, "b"), (5, None, "b")],
)
def test_of_two_expiring_calls_the_one_that_outlasts_the_other_or_the_pause_runs(
    paused, store, first, second, survivor
):
    worker = paused()
    worker.receives("a", expires=within(first))
    worker.receives("b", expires=within(second))
    store.resume(worker.key)
    worker.drains()

    assert {name: worker.state_of(name) for name in "ab"} == {
        name: RUNS if name == survivor else SKIPPED for name in "ab"
    }


def test_a_pause_that_is_extended_still_leaves_one_run(paused, store, clock):
    worker = paused()
    for name in "abc":
        worker.receives(name)
        clock.advance(500.0)
        store.pause(worker.key, "ann", 7, 7200.0)
    store.resume(worker.key)
    worker.drains()

    assert len(worker.ran) == 1
