"""Which delayed calls give way, in both forms of the operation in ``features/debounce.py``."""

from __future__ import annotations

import pytest

from celery_singleton_lock.features.debounce import newer_delayed, note_delayed
from celery_singleton_lock.locking.stores.base import Claimant, DelayedCall
from support.contract.room import KEY

pytestmark = pytest.mark.quick


def call(number, due_in=0.0, countdown=60.0, task_name="index"):
    claimant = Claimant(f"call {number}", "celery@here", 7)
    return DelayedCall(KEY, task_name, number, claimant, countdown, due_in)


@pytest.mark.parametrize("arrivals", [(1, 2, 3), (3, 2, 1), (1, 3, 2, 3, 1)])
def test_the_newest_call_supersedes_the_others_in_any_order_of_arrival(store, arrivals):
    for number in arrivals:
        note_delayed(store, call(number, due_in=30.0))

    assert [newer_delayed(store, call(nth)).task_id for nth in (1, 2)] == ["call 3"] * 2
    assert newer_delayed(store, call(3)) is None


@pytest.mark.parametrize(
    "noted", [[], [call(1)], [call(3, due_in=300.0)], [call(3, task_name="another")]]
)
def test_a_call_runs_unless_a_newer_one_of_its_task_is_due_soon(store, noted):
    for delayed in noted:
        note_delayed(store, delayed)

    assert newer_delayed(store, call(2)) is None


def test_a_revoked_call_supersedes_no_other_call(store):
    note_delayed(store, call(4))
    note_delayed(store, call(3), is_revoked=True)
    assert newer_delayed(store, call(1))

    note_delayed(store, call(4), is_revoked=True)
    note_delayed(store, call(4))  # its message is delivered again

    assert newer_delayed(store, call(2)) is None


def test_a_copy_of_a_call_that_may_be_running_is_not_superseded(store):
    note_delayed(store, call(1))
    assert newer_delayed(store, call(1)) is None
    note_delayed(store, call(2))

    assert newer_delayed(store, call(1)) is None


def test_a_late_call_is_superseded_and_does_not_shorten_the_next_burst(store, let_time_pass):
    note_delayed(store, call(2))
    assert newer_delayed(store, call(2)) is None
    assert newer_delayed(store, call(1, countdown=0.01))
    let_time_pass(0.1)

    note_delayed(store, call(4))

    assert newer_delayed(store, call(3))


def test_a_call_is_superseded_by_one_within_its_max_wait_even_if_the_newest_is_beyond_it(store):
    def one(number, due_in=0.0):
        return call(number)._replace(countdown=600.0, due_in=due_in, max_wait=900.0)

    note_delayed(store, one(3, due_in=100.0))
    assert newer_delayed(store, one(1))
    note_delayed(store, one(4, due_in=500.0))

    assert newer_delayed(store, one(2))
    assert newer_delayed(store, one(3)) is None


def test_a_steady_stream_runs_after_ten_countdowns_and_then_restarts_the_count(
    store, let_time_pass
):
    note_delayed(store, call(9))
    assert newer_delayed(store, call(1, countdown=0.02))

    let_time_pass(0.2)

    assert newer_delayed(store, call(2, countdown=0.02)) is None
    assert newer_delayed(store, call(3, countdown=0.02))
