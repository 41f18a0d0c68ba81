"""What our stores do about time, and others need not: expiries are announced, calls debounced."""

from __future__ import annotations

import time

import pytest

from celery_singleton_lock.locking.stores.base import Claimant, DelayedCall, Place, announced_in
from celery_singleton_lock.locking.stores.memory import entries
from celery_singleton_lock.testing.store_suite.limits import KEY, Room
from patience import change_script_calls

#: Seconds within which an expiry is announced here, so that a busy machine misses none.
SOON = 40.0


@pytest.fixture
def room(store, monkeypatch):
    monkeypatch.setattr(entries, "ANNOUNCED_WITHIN", SOON)

    def with_soon(asked):
        return asked._replace(script=asked.script.with_constant("ANNOUNCED_MS", int(SOON * 1000)))

    change_script_calls(with_soon, monkeypatch.setattr)
    return Room(store)


@pytest.mark.parametrize(("holders", "waiter"), [("a", "z"), ("2.a 2.b", "2.z"), ("2.a", "z")])
@pytest.mark.parametrize("is_waiting_already", [True, False])
def test_a_process_hears_once_when_a_minimum_hold_ends(room, holders, waiter, is_waiting_already):
    began = time.monotonic()
    room.enter(holders)
    if is_waiting_already:
        room.park(waiter)

    room.leave(holders.split()[-1], at_least_for=30.0)
    if not is_waiting_already:
        room.park(waiter)

    assert 29.99 - (time.monotonic() - began) <= announced_in(room.called()) <= 30.01
    room.park(waiter)
    assert room.called() == ""


def test_an_end_that_is_far_away_is_not_announced(room):
    room.enter("a")
    room.park("b")

    room.leave("a", at_least_for=10 * SOON)

    assert room.called() == ""


@pytest.mark.parametrize(("holders", "waiter"), [("a", "z"), ("2.a 2.b", "2.z")])
def test_a_run_that_is_awake_is_woken_to_learn_when_a_minimum_hold_ends(room, holders, waiter):
    room.enter(holders)
    room.wait(waiter)
    room.leave(holders.split()[-1], at_least_for=30.0)

    began = time.monotonic()
    room.store.await_turn(KEY, waiter, 10.0)

    assert time.monotonic() - began < 9.0
    refusal = room.ask(waiter, place=Place())
    assert refusal.is_kept
    assert 0 < refusal.look_in <= 30.0


def call(number, due_in=0.0, countdown=60.0, task_name="index"):
    claimant = Claimant(f"call {number}", "celery@here", 7)
    return DelayedCall(KEY, task_name, number, claimant, countdown, due_in)


@pytest.mark.parametrize("arrivals", [(1, 2, 3), (3, 2, 1), (1, 3, 2, 3, 1)])
def test_calls_give_way_to_the_newest_in_whatever_order_they_arrive(store, arrivals):
    for number in arrivals:
        store.note_delayed(call(number, due_in=30.0))

    assert [store.newer_delayed(call(each)).task_id for each in (1, 2)] == ["call 3"] * 2
    assert store.newer_delayed(call(3)) is None


@pytest.mark.parametrize(
    "noted", [[], [call(1)], [call(3, due_in=300.0)], [call(3, task_name="another")]]
)
def test_a_call_runs_unless_a_newer_one_of_its_task_is_due_soon(store, noted):
    for each in noted:
        store.note_delayed(each)

    assert store.newer_delayed(call(2)) is None


def test_no_call_gives_way_to_one_that_was_revoked(store):
    store.note_delayed(call(4))
    store.note_delayed(call(3), is_revoked=True)
    assert store.newer_delayed(call(1))

    store.note_delayed(call(4), is_revoked=True)
    store.note_delayed(call(4))  # its message is delivered again

    assert store.newer_delayed(call(2)) is None


def test_a_copy_of_a_call_that_may_be_running_does_not_give_way(store):
    store.note_delayed(call(1))
    assert store.newer_delayed(call(1)) is None
    store.note_delayed(call(2))

    assert store.newer_delayed(call(1)) is None


def test_a_late_call_gives_way_and_does_not_shorten_the_next_burst(store, let_time_pass):
    store.note_delayed(call(2))
    assert store.newer_delayed(call(2)) is None
    assert store.newer_delayed(call(1, countdown=0.01))
    let_time_pass(0.1)

    store.note_delayed(call(4))

    assert store.newer_delayed(call(3))


def test_a_steady_stream_runs_after_ten_countdowns_and_then_counts_anew(store, let_time_pass):
    store.note_delayed(call(9))
    assert store.newer_delayed(call(1, countdown=0.02))

    let_time_pass(0.2)

    assert store.newer_delayed(call(2, countdown=0.02)) is None
    assert store.newer_delayed(call(3, countdown=0.02))
