"""Runs that a worker's main process has parked: the store wakes each one when it gets the lock."""

from __future__ import annotations

import time
from itertools import count

import pytest

from celery_singleton_lock.locking.stores.base import (
    PLACE_LIVES,
    Claimant,
    Doze,
    LockRequest,
    Parked,
    ParkedRun,
    Place,
)
from celery_singleton_lock.locking.stores.scripts.constants import HANDED_OVER_FOR

pytestmark = pytest.mark.quick

KEY = "singleton:{7}:1:report:42"
LONG = 60.0
AFTER = 0.1


class Process:
    """A main process that parks runs. Each run is a letter, which is its owner token."""

    _numbers = count(1)

    def __init__(self, store, name):
        self._store = store
        self._name = name
        self._runs = []

    def parks(self, letters):
        """Park these runs, in this order, behind all earlier runs of any process."""
        self._runs += [
            ParkedRun(next(self._numbers), letter, f"task-{letter}") for letter in letters
        ]
        self.shows()

    def shows(self, is_one_on_its_way=False):
        """Report to the store which runs wait here, and that the process is alive."""
        mailbox_worker_pid = self._name, "celery@here", 7
        self._store.park([Parked(KEY, *mailbox_worker_pid, self._runs, is_one_on_its_way)])

    def leaves(self):
        """Report that no run waits here: there is no free slot, or the process has stopped."""
        self._store.park([Parked(KEY, self._name, "celery@here", 7, [])])

    def is_called(self):
        """Wait briefly for the store to hand the lock to a run, and unpark that run.

        Returns the run's letter; ``None`` if the lock was handed to no run of this process.
        """
        _, called = self._store.await_call(self._store.box_of(self._name, KEY), 0.05) or (KEY, None)
        self._runs = [run for run in self._runs if run.owner_token != called]
        return called


def take(store, owner_token, place=None):
    """Ask for the lock, and return whether it was acquired."""
    claimant = Claimant(f"task-{owner_token}", "celery@here", 8)
    return store.acquire(LockRequest(KEY, owner_token, LONG, claimant, place)).is_acquired


@pytest.fixture
def one(store):
    return Process(store, "one")


@pytest.fixture
def other(store):
    return Process(store, "other")


def test_those_who_are_held_back_are_called_in_the_order_in_which_they_came(store, one, other):
    assert take(store, "holder")
    one.parks("ab")
    other.parks("c")
    one.parks("d")

    served = ""
    holder = "holder"
    while store.release(KEY, holder) and (holder := one.is_called() or other.is_called()):
        assert not take(store, "new")
        assert take(store, holder)
        served += holder

    assert served == "abcd"
    assert take(store, "new")


def test_a_free_lock_is_handed_to_who_is_held_back_at_once(store, one):
    one.parks("ab")

    assert one.is_called() == "a"
    assert one.is_called() is None
    assert store.holder(KEY).task_id == "task-a"


def test_who_is_on_its_way_to_a_free_lock_is_not_overtaken(store, one):
    one.parks("")  # an empty report: no run waits here
    one._runs = [ParkedRun(10, "b", "task-b")]

    one.shows(is_one_on_its_way=True)

    assert one.is_called() is None
    assert take(store, "a", Place(9))
    assert not take(store, "c")
    store.release(KEY, "a")
    assert one.is_called() == "b"


def test_a_call_that_nobody_follows_goes_to_the_next(store, one, let_time_pass):
    take(store, "holder")
    one.parks("ab")
    store.release(KEY, "holder")
    assert one.is_called() == "a"

    let_time_pass(HANDED_OVER_FOR + AFTER)
    one.shows()

    assert one.is_called() == "b"


def test_a_process_that_is_not_heard_of_is_passed_over(store, one, other, let_time_pass):
    take(store, "holder")
    one.parks("ab")
    other.parks("c")
    let_time_pass(PLACE_LIVES * 0.9)
    other.shows()
    let_time_pass(PLACE_LIVES * 0.1 + AFTER)

    store.release(KEY, "holder")

    assert (one.is_called(), other.is_called()) == (None, "c")


def test_a_process_without_a_slot_gives_the_lock_back_and_keeps_its_places(store, one, other):
    take(store, "holder")
    one.parks("ab")
    other.parks("c")
    store.release(KEY, "holder")
    assert one.is_called() == "a"

    one.leaves()
    assert store.decline(KEY, "a")

    assert other.is_called() == "c"
    assert take(store, "c")
    one.shows()  # the process has a slot again
    other.parks("d")
    store.release(KEY, "c")
    assert one.is_called() == "b"


def test_a_lock_that_was_taken_meanwhile_is_not_given_back(store, one):
    one.parks("ab")
    assert one.is_called() == "a"
    assert take(store, "a")

    assert not store.decline(KEY, "a")
    assert not store.decline(KEY, "b")

    assert store.holder(KEY).task_id == "task-a"
    assert store.renew(KEY, "a", LONG)


def test_who_looks_again_by_itself_keeps_its_place(store, one, other):
    take(store, "holder")
    one.parks("a")
    other.parks("b")

    claimant = Claimant("task-a", "celery@here", 8)
    asked = LockRequest(KEY, "a, in its slot", LONG, claimant, Place(one._runs[0].number, 0, 0.0))

    assert store.acquire(asked).place.number == one._runs[0].number


def test_those_who_are_held_back_and_those_who_are_awake_stand_in_one_line(store, one):
    take(store, "holder")
    assert not take(store, "awake", Place())
    one.parks("a")  # before "awake", because its number is lower

    store.release(KEY, "holder")
    assert one.is_called() == "a"
    assert take(store, "a")
    store.release(KEY, "a")

    assert store.holder(KEY).task_id == "task-awake"


def test_nobody_who_is_held_back_is_needed_for_a_lock_to_be_free(store, one):
    one.parks("a")
    assert one.is_called() == "a"
    assert take(store, "a")
    one.leaves()

    store.release(KEY, "a")

    assert store.holder(KEY) is None


def test_who_is_held_back_hears_of_a_pause(store):
    runs = [ParkedRun(1, "a", "task-a")]
    parked = [Parked(KEY, "one", "celery@here", 7, runs)]
    store.pause(KEY, "ann", 7, LONG)
    told = store.park(parked)
    store.resume(KEY)

    assert (told, store.park(parked)) == ({KEY: Doze(is_paused=True)}, {})


def test_a_process_without_a_wake_up_waits_for_one_instead_of_spinning(store):
    before = time.monotonic()

    assert store.await_call(store.box_of("here", KEY), 0.2) is None
    assert time.monotonic() - before >= 0.1  # Redis counts in steps of 0.1 s
