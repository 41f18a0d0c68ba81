"""The pause of all locks with one name and bucket."""

from __future__ import annotations

import pytest

from celery_singleton_lock.locking.stores.base import Claimant, LockRequest, Parked, ParkedRun

pytestmark = pytest.mark.quick

ALL = "singleton:{7}:1:report:*"
ONE = f"singleton:{{7}}:1:report:{'a' * 40}"


def ask(store, owner="first", key=ONE):
    return store.acquire(LockRequest(key, owner, 600.0, Claimant(owner, "celery@here", 7)))


@pytest.fixture
def pause_all(store):
    return lambda: store.pause(ALL, "ann", 7, 600.0)


@pytest.mark.parametrize("owner", ["first", "3.with-a-limit"])
def test_a_wildcard_pauses_a_new_lock_until_it_is_resumed(store, pause_all, owner):
    pause_all()

    answer = ask(store, owner)

    assert (answer.is_acquired, answer.is_paused, answer.holder.worker) == (False, True, "ann")
    assert [store.resume(key) for key in (ONE, ALL, ALL)] == [False, True, False]
    assert ask(store, owner).is_acquired


@pytest.mark.parametrize("name", ["reports", "report:daily", "daily:report"])
def test_a_wildcard_pauses_no_other_name(store, pause_all, name):
    pause_all()

    assert ask(store, key=ONE.replace("report", name)).is_acquired


def test_under_a_wildcard_a_holder_goes_on_and_hands_nothing_over(store, pause_all):
    parked = [Parked(ONE, "one", "celery@here", 7, [ParkedRun(1, "second", "second")])]
    ask(store)
    pause_all()

    paused = store.park(parked)

    assert paused[ONE].is_paused
    assert store.renew(ONE, "first", 600.0)
    assert store.release(ONE, "first")
    assert store.status(ONE).holder is None
    store.resume(ALL)
    store.park(parked)
    assert store.await_call(store.box_of("one", ONE), 1.0) == (ONE, "second")


@pytest.mark.parametrize(("seconds", "shown"), [(300.0, "ann"), (900.0, "bob")])
def test_of_a_wildcard_and_a_single_pause_the_longer_is_shown(store, pause_all, seconds, shown):
    pause_all()
    store.pause(ONE, "bob", 7, seconds)

    assert store.status(ONE).pause.worker == shown
    store.resume(ALL)
    assert store.status(ONE).pause.worker == "bob"


def test_a_wildcard_is_found_while_there_is_no_lock(store, pause_all):
    pause_all()

    assert [(status.key, status.pause.worker) for status in store.statuses("singleton:")] == [
        (ALL, "ann")
    ]
