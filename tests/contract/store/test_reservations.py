"""How a run takes or ends a reservation: one beside its lock, or the lock that 0.6 has reserved."""

from __future__ import annotations

import pytest

from celery_singleton_lock.locking.stores.base import Claimant, LockRequest, Place, Reserved
from support.reserving import reserve_as_before

pytestmark = pytest.mark.quick

KEY = "singleton:{7}:1:report:42"
QUEUED = "singleton:{7}:queued:1:report:42"
FIRST = Claimant("first", "publisher", 11, "c1")
SECOND = Claimant("second", "celery@there", 22, "c2")
TTL = 0.6
LONG = 60.0


def test_whose_it_is_takes_it_once_and_of_two_copies_the_first_wins(store, let_time_pass):
    reserve_as_before(store, KEY, FIRST, LONG)
    reserved = store.holder(KEY)
    let_time_pass(TTL)

    copy = store.acquire(LockRequest(KEY, "a", LONG, FIRST))
    other_copy = store.acquire(LockRequest(KEY, "b", LONG, FIRST))

    assert copy.is_acquired
    assert not other_copy.is_acquired
    # The lock counts as held since the run's start, not since its publish.
    assert copy.holder.since > reserved.since
    store.release(KEY, "a")
    assert store.holder(KEY) is None


def test_a_reservation_that_is_cancelled_is_anyones(store):
    reserve_as_before(store, KEY, FIRST, LONG)

    assert not store.cancel(KEY, "second")
    assert store.cancel(KEY, "first")

    assert not store.cancel(KEY, "first")
    assert store.holder(KEY) is None


def test_what_runs_by_now_is_not_cancelled(store):
    reserve_as_before(store, KEY, FIRST, LONG)
    store.acquire(LockRequest(KEY, "a", LONG, FIRST))

    assert not store.cancel(KEY, "first")

    assert store.renew(KEY, "a", LONG)


def test_what_is_kept_for_a_retry_can_be_cancelled(store):
    store.acquire(LockRequest(KEY, "a", LONG, FIRST))
    store.hold(KEY, "a", LONG)
    store.release(KEY, "a")

    assert store.cancel(KEY, "first")

    assert store.holder(KEY) is None


def test_a_cancelled_retry_leaves_the_time_that_the_lock_is_kept_at_least(store, let_time_pass):
    store.acquire(LockRequest(KEY, "a", LONG, FIRST))
    store.hold(KEY, "a", LONG)
    store.release(KEY, "a", at_least_for=TTL * 4)

    assert store.cancel(KEY, "first", at_least_for=TTL * 4)

    met = store.acquire(LockRequest(KEY, "b", LONG, SECOND))
    assert not met.is_acquired
    assert not met.is_holder_queued, "no message is queued for the holder"
    let_time_pass(TTL * 4.1)
    assert store.acquire(LockRequest(KEY, "b", LONG, SECOND)).is_acquired


def test_a_cancelled_reservation_is_not_kept_although_the_lock_would_be(store):
    reserve_as_before(store, KEY, FIRST, LONG)

    store.cancel(KEY, "first", at_least_for=LONG)

    assert store.holder(KEY) is None


def test_what_is_cancelled_goes_to_the_first_in_line(store):
    reserve_as_before(store, KEY, FIRST, LONG)
    store.acquire(LockRequest(KEY, "b", LONG, SECOND, Place()))

    store.cancel(KEY, "first")

    assert store.holder(KEY).task_id == "second"
    assert store.acquire(LockRequest(KEY, "b", LONG, SECOND)).is_acquired


def test_what_was_reserved_beside_the_lock_is_given_back_with_taking_it(store):
    reserve_as_before(store, QUEUED, FIRST, LONG)

    assert store.acquire(
        LockRequest(KEY, "a", LONG, FIRST, reserved=Reserved(QUEUED, LONG, 0, "m"))
    ).is_acquired

    assert store.holder(QUEUED) is None
    assert store.holder(KEY).task_id == "first"


def test_what_is_held_by_now_is_not_taken_for_reserved(store):
    store.acquire(LockRequest(QUEUED, "other", LONG, FIRST))

    assert store.acquire(
        LockRequest(KEY, "a", LONG, FIRST, reserved=Reserved(QUEUED, TTL, 0, "m"))
    ).is_acquired

    assert store.renew(QUEUED, "other", LONG)


def test_what_somebody_else_reserved_beside_the_lock_stays(store):
    reserve_as_before(store, QUEUED, SECOND, LONG)

    store.acquire(LockRequest(KEY, "a", LONG, FIRST, reserved=Reserved(QUEUED, LONG, 0, "m")))

    assert store.holder(QUEUED).task_id == "second"


def test_what_was_reserved_beside_the_lock_is_kept_while_that_is_held(store):
    store.acquire(LockRequest(KEY, "b", LONG, SECOND))
    reserve_as_before(store, QUEUED, FIRST, LONG / 2)

    assert not store.acquire(
        LockRequest(KEY, "a", LONG, FIRST, reserved=Reserved(QUEUED, LONG, 0, "m"))
    ).is_acquired

    assert store.holder(QUEUED).task_id == "first"
    assert store.holder(QUEUED).ttl_left > LONG / 2


def test_what_was_reserved_is_not_made_anew_once_it_is_over(store):
    store.acquire(LockRequest(KEY, "b", LONG, SECOND))

    store.acquire(LockRequest(KEY, "a", LONG, FIRST, reserved=Reserved(QUEUED, TTL, 0, "m")))

    assert store.holder(QUEUED) is None
