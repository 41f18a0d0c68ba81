"""What the store answers when a call is reserved."""

from __future__ import annotations

import pytest

from celery_singleton_lock.locking.stores.base import Claimant, LockRequest, Place, Reserved
from support.reserving import reserve

pytestmark = pytest.mark.quick

KEY = "singleton:{7}:1:report:42"
QUEUED = "singleton:{7}:queued:1:report:42"
FIRST = Claimant("first", "publisher", 11, "c1")
SECOND = Claimant("second", "celery@there", 22, "c2")
TTL = 0.6
LONG = 60.0


def start(store, claimant):
    request = LockRequest(KEY, "a", LONG, claimant, reserved=Reserved(QUEUED, LONG, 0, "m"))
    assert store.acquire(request).is_acquired


def test_a_reservation_keeps_other_calls_out_of_the_queue_but_not_out_of_the_lock(store):
    first = reserve(store, KEY, FIRST, LONG)

    refused = reserve(store, KEY, SECOND, LONG)

    assert (first.is_reserved, refused.is_reserved, refused.is_running) == (True, False, False)
    assert refused.holder == first.holder == store.holder(QUEUED)
    assert (first.holder.task_id, first.holder.worker) == ("first", "publisher")
    assert store.acquire(LockRequest(KEY, "b", LONG, SECOND)).is_acquired


@pytest.mark.parametrize(("call", "is_same"), [("c1", True), ("c2", False), ("", False)])
def test_it_tells_whether_it_is_the_same_call(store, call, is_same):
    reserve(store, KEY, FIRST, LONG)

    assert reserve(store, KEY, SECOND._replace(call=call), LONG).is_same_call is is_same
    start(store, FIRST)
    assert reserve(store, KEY, SECOND._replace(call=call), LONG).is_same_call is is_same


def test_a_call_whose_outcome_is_not_stored_says_so_and_stays_the_same_call(store):
    reserve(store, KEY, FIRST._replace(call="-c1"), LONG)

    answers = [reserve(store, KEY, SECOND._replace(call=call), LONG) for call in ("c1", "-c1", "-")]

    assert [answer.is_same_call for answer in answers] == [True, True, False]
    assert [answer.is_stored for answer in answers] == [False] * 3


def test_it_tells_what_its_last_word_said_of_its_outcome(store):
    reserve(store, KEY, FIRST, LONG)
    assert reserve(store, KEY, SECOND, LONG).is_stored
    reserve(store, KEY, FIRST._replace(call="-c1"), LONG)
    assert not reserve(store, KEY, SECOND, LONG).is_stored
    start(store, FIRST)
    assert reserve(store, KEY, SECOND, LONG).is_stored


def test_it_tells_whether_the_last_run_is_over(store):
    over = [reserve(store, KEY, FIRST, LONG), reserve(store, KEY, SECOND, LONG)]
    start(store, FIRST)
    over.append(reserve(store, KEY, SECOND, LONG))
    store.hold(KEY, "a", LONG)
    store.release(KEY, "a", at_least_for=LONG)
    over.append(reserve(store, KEY, SECOND, LONG))
    assert not any(answer.is_over for answer in over)

    store.acquire(LockRequest(KEY, "retry", LONG, FIRST))
    store.release(KEY, "retry", at_least_for=LONG)

    answer = reserve(store, KEY, SECOND, LONG)
    assert answer.is_over
    assert not answer.is_running


def test_a_lock_that_was_handed_over_is_not_over(store):
    start(store, FIRST)
    store.acquire(LockRequest(KEY, "b", LONG, SECOND, Place()))
    store.release(KEY, "a")

    assert not reserve(store, KEY, FIRST, LONG).is_over


def test_a_reservation_that_does_not_tell_its_call_is_the_same_as_nobody(store):
    reserve(store, KEY, FIRST._replace(call=""), LONG)

    assert not reserve(store, KEY, SECOND._replace(call=""), LONG).is_same_call


def test_asking_again_reserves_for_the_full_time_again(store):
    first = reserve(store, KEY, FIRST, LONG / 2)

    again = reserve(store, KEY, FIRST, LONG)

    assert again.is_reserved
    assert store.holder(QUEUED) == again.holder == first.holder
    assert store.holder(QUEUED).ttl_left > LONG / 2


def test_a_reservation_ends_by_itself(store, let_time_pass):
    reserve(store, KEY, FIRST, TTL)

    let_time_pass(TTL * 1.2)

    assert store.holder(QUEUED) is None
    assert reserve(store, KEY, SECOND, LONG).is_reserved
