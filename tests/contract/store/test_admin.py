"""What the store reports about its locks, and how operators release and pause them."""

from __future__ import annotations

import pytest

from celery_singleton_lock.errors import Holder
from celery_singleton_lock.locking.keys import named_lock_key, queued_key, wildcard_of
from celery_singleton_lock.locking.stores.base import (
    Claimant,
    LockRequest,
    Parked,
    ParkedRun,
    Place,
)
from celery_singleton_lock.locking.stores.scripts.constants import HANDED_OVER_FOR
from support.reserving import reserve_as_before

pytestmark = pytest.mark.quick

PREFIX = "singleton:shop[1]:"
KEY, OTHER, THIRD = (named_lock_key(PREFIX, "report:*", digit * 40) for digit in "7ab")
ELSEWHERE = named_lock_key("singleton:shop1:", "report", "7" * 40)
LONG = 60.0
alone_and_by_wildcard = pytest.mark.parametrize(
    "paused", [KEY, wildcard_of(KEY)], ids=["alone", "wildcard"]
)


def request(task_id, key=KEY, place=None):
    return LockRequest(key, f"by-{task_id}", LONG, Claimant(task_id, "celery@here", 8), place)


def take(store, task_id, key=KEY, place=None):
    return store.acquire(request(task_id, key, place))


def told(store, prefix=PREFIX):
    """The statuses that the store lists under this prefix, by lock key."""
    return {status.key: status for status in store.statuses(prefix)}


def park(store, task_ids, in_all=0):
    """Report that a worker has parked these runs. ``in_all`` also counts runs not listed."""
    runs = [ParkedRun(n, f"by-{task_id}", task_id) for n, task_id in enumerate(task_ids, 1)]
    store.park([Parked(KEY, "there", "celery@there", 9, runs, in_all=in_all)])


# --- what the store reports ---


def test_a_free_lock_is_told_of_as_free(store):
    assert store.status(KEY) == (KEY, None, 0, None)
    assert store.holder(KEY) is None
    assert told(store) == {}


def test_a_held_lock_tells_its_holder_with_state_and_ttl(store):
    taken = take(store, "a")

    status = told(store)[KEY]

    assert status == store.status(KEY)
    assert status.holder == taken.holder == store.holder(KEY)
    assert status.holder.state == "held"
    assert 0 < status.holder.ttl_left <= LONG


def test_each_state_is_told(store):
    queued = queued_key(KEY)
    reserve_as_before(store, queued, Claimant("queued", "publisher", 1), LONG)
    take(store, "holder")
    take(store, "next", place=Place())
    store.release(KEY, "by-holder")
    reserve_as_before(store, OTHER, Claimant("published", "publisher", 1), LONG)
    take(store, "retried", THIRD)
    store.hold(THIRD, "by-retried", LONG)
    assert told(store)[THIRD].holder.state == "held"
    store.release(THIRD, "by-retried")

    states = {
        key: (status.holder.task_id, status.holder.state) for key, status in told(store).items()
    }

    assert states == {
        KEY: ("next", "handed_over"),
        queued: ("queued", "reserved"),
        OTHER: ("published", "reserved"),
        THIRD: ("retried", "kept"),
    }


def test_only_locks_are_told_of_and_only_those_with_the_prefix(store):
    take(store, "a")
    take(store, "b", ELSEWHERE)
    take(store, "c", f"{PREFIX}{{0}}:check:7")
    store.release(KEY, "by-a", at_least_for=LONG)

    assert set(told(store)) == {KEY}
    assert set(told(store, "singleton:shop1:")) == {ELSEWHERE}


def test_many_locks_are_told_of_once_each(store):
    keys = {named_lock_key(PREFIX, "many", f"{n:040x}") for n in range(100)}
    for key in keys:
        take(store, "a", key)
        take(store, "b", key, Place(due_in=LONG))

    found = [(status.key, status.waiting) for status in store.statuses(PREFIX)]

    assert len(found) == 100
    assert set(found) == {(key, 1) for key in keys}


def test_all_who_wait_are_counted_and_listed_in_the_order_of_the_line(store):
    take(store, "a")
    take(store, "awake", place=Place())
    take(store, "queued", place=Place(due_in=LONG))
    park(store, ["p", "q"], in_all=40)

    line, nobody = store.lines([KEY, OTHER])

    assert store.status(KEY).waiting == told(store)[KEY].waiting == 42
    assert nobody == []
    assert [(waiter.task_id, waiter.worker, waiter.state, waiter.behind) for waiter in line] == [
        ("p", "celery@there", "parked", 0),
        ("q", "celery@there", "parked", 38),
        ("awake", "celery@here", "awake", 0),
        ("queued", "celery@here", "queued", 0),
    ]


def test_who_is_called_waits_no_more(store):
    take(store, "a")
    park(store, ["p", "q"], in_all=40)

    store.release(KEY, "by-a")

    assert store.status(KEY).waiting == 39
    (line,) = store.lines([KEY])
    assert [(waiter.task_id, waiter.behind) for waiter in line] == [("q", 38)]


def test_a_long_line_is_told_whole(store):
    take(store, "a")
    for n in range(350):
        take(store, str(n), place=Place(n + 1, due_in=LONG))

    (line,) = store.lines([KEY])

    assert [waiter.task_id for waiter in line] == [str(n) for n in range(350)]


# --- what operators may do ---


def test_a_lock_that_is_released_by_force_goes_to_the_next_in_line(store):
    first = take(store, "a").holder
    take(store, "b", place=Place())

    assert store.force_release(KEY, store.holder(KEY))

    assert store.holder(KEY).task_id == "b"
    second = take(store, "b").holder
    assert second.fencing_token > first.fencing_token
    assert not store.renew(KEY, "by-a", LONG)
    assert not store.release(KEY, "by-a")
    assert store.holder(KEY) == second


@pytest.mark.parametrize("keep", ["reserved", "kept"])
def test_what_is_kept_for_a_run_is_released_by_force(store, keep):
    if keep == "reserved":
        reserve_as_before(store, KEY, Claimant("a", "publisher", 1), LONG)
    else:
        take(store, "a")
        store.release(KEY, "by-a", at_least_for=LONG)

    assert store.force_release(KEY, store.holder(KEY))

    assert store.holder(KEY) is None


def test_a_lock_that_has_changed_hands_is_not_released_by_force(store):
    before = take(store, "a").holder
    store.release(KEY, "by-a")
    assert not store.force_release(KEY, before)
    again = take(store, "a").holder

    assert not store.force_release(KEY, before)
    assert store.holder(KEY) == again


def test_a_paused_lock_is_refused_with_who_paused_it(store):
    store.pause(KEY, "ann@ops: deploy", 7, LONG)

    answer = take(store, "a", place=Place())

    assert (answer.is_acquired, answer.is_paused) == (False, True)
    assert answer.place.number > 0
    holder = store.holder(KEY)
    assert answer.holder == holder == told(store)[KEY].pause
    assert holder == Holder("", "ann@ops: deploy", 7, holder.since, 0)
    assert (holder.state, answer.holder.state) == ("paused", "paused")
    assert 0 < holder.ttl_left <= LONG
    assert told(store)[KEY].holder is None


def test_the_end_of_a_pause_wakes_the_next_in_line(store):
    store.pause(KEY, "ann", 7, LONG)
    take(store, "a", place=Place())
    park(store, ["p"])
    assert store.await_call(store.box_of("there", KEY), 0.05) is None

    assert store.resume(KEY)

    assert store.await_call(store.box_of("there", KEY), 1.0) == (KEY, "by-p")
    assert not store.resume(KEY)
    assert take(store, "p").is_acquired


@alone_and_by_wildcard
def test_a_pause_that_is_over_by_itself_keeps_nobody_out(store, let_time_pass, paused):
    store.pause(paused, "ann", 7, LONG)
    assert not take(store, "a").is_acquired

    store.pause(paused, "ann", 7, 0.1)
    let_time_pass(0.2)

    assert take(store, "a").is_acquired
    assert not store.resume(paused)


def test_who_has_the_lock_keeps_it_through_a_pause_and_nobody_follows(store):
    take(store, "a")
    take(store, "b", place=Place())
    store.pause(KEY, "ann", 7, LONG)

    assert take(store, "a").is_acquired
    assert store.renew(KEY, "by-a", LONG)
    met = take(store, "c")
    assert (met.holder.task_id, met.is_paused) == ("a", False)
    assert told(store)[KEY].holder.task_id == "a"
    store.release(KEY, "by-a")

    assert take(store, "b", place=Place()).is_paused
    assert store.status(KEY).holder is None


def test_an_heir_that_was_not_told_its_place_gets_the_lock_when_a_pause_ends(store):
    take(store, "a")
    take(store, "b", place=Place())
    store.release(KEY, "by-a")
    store.pause(KEY, "ann", 7, LONG)

    answer = take(store, "b", place=Place())
    assert answer.is_paused
    store.resume(KEY)

    assert take(store, "b").is_acquired


@alone_and_by_wildcard
def test_a_pause_keeps_out_for_whom_the_lock_is_kept_and_the_lock_stays_kept(store, paused):
    store.pause(paused, "ann", 7, LONG)
    reserve_as_before(store, KEY, Claimant("a", "publisher", 1), LONG)

    assert take(store, "a").is_paused
    assert store.holder(KEY).task_id == "a"
    store.resume(paused)

    assert take(store, "a").is_acquired


def test_a_call_of_a_place_that_nobody_followed_is_not_repeated_in_a_pause(store, let_time_pass):
    take(store, "a")
    park(store, ["p", "q"])
    store.release(KEY, "by-a")
    assert store.await_call(store.box_of("there", KEY), 1.0) == (KEY, "by-p")
    store.pause(KEY, "ann", 7, LONG)
    let_time_pass(HANDED_OVER_FOR + 0.1)

    park(store, ["q"])

    assert store.await_call(store.box_of("there", KEY), 0.05) is None
