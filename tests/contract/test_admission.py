"""Whom the stores let in: in a pause, and with a reused task id."""

from __future__ import annotations

import pytest

from celery_singleton_lock.locking.keys import wildcard_of
from celery_singleton_lock.locking.stores.base import (
    CONTINUED,
    MOST_PASSES,
    Claimant,
    LockRequest,
    Place,
)

pytestmark = pytest.mark.quick

KEY, LONG = "singleton:{7}:1:report:42", 600.0


@pytest.fixture(params=[1, 2], ids=["lock", "seats"])
def limit(request):
    return request.param


@pytest.fixture
def token(store, limit):
    """Makes owner tokens. With a limit, all seats but one are taken."""
    if limit > 1:
        store.acquire(LockRequest(KEY, "2.beside", LONG, Claimant("beside", "here", 7)))
    return lambda name: name if limit == 1 else f"{limit}.{name}"


@pytest.fixture
def ask(store, token):
    def ask(name, place=None, message="", period=0.0):
        claimant = Claimant("reused" if message else name, "here", 7)
        request = LockRequest(KEY, token(name), LONG, claimant, place)
        return store.acquire(request._replace(message=message, period=period))

    return ask


@pytest.mark.parametrize("paused", [KEY, wildcard_of(KEY)])
def test_a_run_that_was_handed_the_lock_before_a_pause_waits_at_its_place(
    store, ask, token, paused
):
    ask("a")
    heir, later = ask("b", Place()).place, ask("c", Place()).place
    store.release(KEY, token("a"))
    store.pause(paused, "ann", 7, LONG)

    assert ask("b", heir).is_paused
    store.resume(paused)

    assert not ask("c", later).is_acquired
    assert ask("b", heir).is_acquired


@pytest.mark.parametrize("paused", [KEY, wildcard_of(KEY)])
def test_a_refusal_by_a_held_lock_also_reports_its_pause(store, ask, paused):
    ask("a")
    assert ask("b").pause is None

    store.pause(paused, "ann", 7, LONG)

    assert ask("b").pause.worker == "ann"


@pytest.mark.parametrize("is_for_retry", [False, True], ids=["minimum hold", "retry"])
@pytest.mark.parametrize(
    ("message", "is_let_in"), [("first", True), (CONTINUED, True), ("second", False)]
)
def test_a_kept_lock_is_for_the_same_call_only(store, ask, token, is_for_retry, message, is_let_in):
    ask("a", message="first")
    store.hold(KEY, token("a"), LONG * is_for_retry)
    store.release(KEY, token("a"), LONG)

    answer = ask("b", Place(), message)

    assert answer.is_acquired is is_let_in
    assert is_let_in or is_for_retry or answer.place


def test_a_reused_task_id_gets_a_free_seat(store):
    for owner in ("3.a", "3.b", "3.c"):
        request = LockRequest(KEY, owner, LONG, Claimant("reused", "here", 7))
        assert store.acquire(request._replace(message=owner, period=LONG)).is_acquired
        store.release(KEY, owner, LONG)

    assert len(store.seats([KEY])[0]) == 3


@pytest.mark.parametrize(("period", "is_new"), [(LONG, False), (0.05, True)])
def test_a_retry_after_the_minimum_hold_starts_a_new_hold_period(
    store, ask, token, let_time_pass, period, is_new
):
    first = ask("a", message="first").holder
    store.hold(KEY, token("a"), LONG)
    store.release(KEY, token("a"))
    let_time_pass(0.1)

    assert (ask("b", None, CONTINUED, period).holder.since > first.since) is is_new


def test_of_the_runs_that_were_passed_only_the_earliest_is_first(store, ask, token):
    ask("holder0")
    early, late = (ask(name, Place(due_in=LONG)).place for name in ("early", "late"))
    for number in range(MOST_PASSES):
        store.release(KEY, token(f"holder{number}"))
        assert ask(f"holder{number + 1}").is_acquired

    assert [ask("early", early).is_first, ask("late", late).is_first] == [True, False]
