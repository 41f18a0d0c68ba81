"""A priority moves a run's number in line. Both stores still say when the run came."""

from __future__ import annotations

import pytest

from celery_singleton_lock.locking.store_lease import new_owner_token
from celery_singleton_lock.locking.stores.base import (
    Claimant,
    LockRequest,
    Parked,
    ParkedRun,
    Place,
)
from celery_singleton_lock.locking.stores.terms import HEAD_START, PLAIN, Rate, Terms
from support.contract.both_stores import clock, store_and_clock, store_by_stopped_clock  # noqa: F401

KEY = "singleton:{7}:1:report:42"


@pytest.fixture
def store(store_by_stopped_clock):  # noqa: F811
    return store_by_stopped_clock


def ask(store, task_id, owner_token, place=None):
    return store.acquire(LockRequest(KEY, owner_token, 30.0, Claimant(task_id, "here", 7), place))


@pytest.mark.parametrize("terms", [PLAIN, Terms(1, (Rate(100, 60.0),)), Terms(0, ())])
@pytest.mark.parametrize("due_in", [None, 1.0], ids=["awake", "in its queue"])
def test_a_run_that_the_store_numbers_gets_its_head_start(store, clock, terms, due_in):  # noqa: F811
    began = ask(store, "holder", "holder").holder.since
    for task_id, urgency in [("bulk", -9), ("plain", 0), ("urgent", 1), ("urgent too", 1)]:
        clock.advance(0.01)
        ask(store, task_id, new_owner_token(terms, urgency), Place(due_in=due_in))

    (line,) = store.lines([KEY])

    assert [waiter.task_id for waiter in line] == ["urgent", "urgent too", "plain", "bulk"]
    waited = [waiter.since - began for waiter in line]
    assert waited == pytest.approx([0.03, 0.04, 0.02, 0.01], abs=0.002)


def test_parked_runs_are_listed_in_order_with_their_arrival(store):
    now = round(ask(store, "holder", "holder").holder.since * 1e6)
    runs = [
        ParkedRun(now - urgency * HEAD_START, new_owner_token(PLAIN, urgency), str(urgency), "")
        for urgency in (5, 0, -9)
    ]
    store.park([Parked(KEY, "one", "here", 7, runs[::2], in_all=4)])
    store.park([Parked(KEY, "other", "there", 7, runs[1:2])])

    (line,) = store.lines([KEY])

    assert [(w.task_id, w.since, w.behind) for w in line] == [
        ("5", now / 1e6, 0),
        ("0", now / 1e6, 0),
        ("-9", now / 1e6, 2),
    ]
