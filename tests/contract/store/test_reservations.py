"""The store reserves locks for runs that have not started yet."""

from __future__ import annotations

import pytest

from celery_singleton_lock.locking.stores.base import Claimant, LockRequest, Place, Reserved

pytestmark = pytest.mark.quick

KEY = "singleton:{7}:1:report:42"
QUEUED = "singleton:{7}:queued:1:report:42"
FIRST = Claimant("first", "publisher", 11, "c1")
SECOND = Claimant("second", "celery@there", 22, "c2")
TTL = 0.6
LONG = 60.0


def test_a_free_lock_is_reserved_and_tells_for_whom(store):
    answer = store.reserve(KEY, FIRST, LONG)

    assert answer.is_reserved
    assert answer.holder == store.holder(KEY)
    assert (answer.holder.task_id, answer.holder.worker) == ("first", "publisher")
    assert answer.holder.fencing_token == 0


def test_what_is_reserved_is_refused_to_others_with_whose_it_is(store):
    first = store.reserve(KEY, FIRST, LONG)

    refused = store.reserve(KEY, SECOND, LONG)
    met = store.acquire(LockRequest(KEY, "b", LONG, SECOND))

    assert not refused.is_reserved
    assert refused.holder == met.holder == first.holder
    assert not refused.is_running
    assert not met.is_acquired
    assert met.is_holder_queued


@pytest.mark.parametrize(("call", "is_same"), [("c1", True), ("c2", False), ("", False)])
def test_it_tells_whether_it_is_the_same_call(store, call, is_same):
    store.reserve(KEY, FIRST, LONG)

    assert store.reserve(KEY, SECOND._replace(call=call), LONG).is_same_call is is_same
    store.acquire(LockRequest(KEY, "a", LONG, FIRST))
    assert store.reserve(KEY, SECOND._replace(call=call), LONG).is_same_call is is_same


def test_a_call_whose_outcome_is_not_stored_says_so_and_stays_the_same_call(store):
    store.reserve(KEY, FIRST._replace(call="-c1"), LONG)

    answers = [store.reserve(KEY, SECOND._replace(call=call), LONG) for call in ("c1", "-c1", "-")]
    met = store.acquire(LockRequest(KEY, "b", LONG, SECOND._replace(call="c1")))

    assert [answer.is_same_call for answer in answers] == [True, True, False]
    assert [answer.is_stored for answer in answers] == [False] * 3
    assert met.is_same_call


def test_it_tells_what_its_last_word_said_of_its_outcome(store):
    store.reserve(KEY, FIRST, LONG)
    assert store.reserve(KEY, SECOND, LONG).is_stored
    store.reserve(KEY, FIRST._replace(call="-c1"), LONG)
    assert not store.reserve(KEY, SECOND, LONG).is_stored
    store.acquire(LockRequest(KEY, "a", LONG, FIRST))
    assert store.reserve(KEY, SECOND, LONG).is_stored


def test_it_tells_whether_the_last_run_is_over(store):
    over = [store.reserve(KEY, FIRST, LONG), store.reserve(KEY, SECOND, LONG)]
    store.acquire(LockRequest(KEY, "a", LONG, FIRST))
    over.append(store.reserve(KEY, SECOND, LONG))
    store.hold(KEY, "a", LONG)
    store.release(KEY, "a", at_least_for=LONG)
    over.append(store.reserve(KEY, SECOND, LONG))
    assert not any(answer.is_over for answer in over)

    store.acquire(LockRequest(KEY, "retry", LONG, FIRST))
    store.release(KEY, "retry", at_least_for=LONG)

    answer = store.reserve(KEY, SECOND, LONG)
    assert answer.is_over
    assert not answer.is_running


def test_a_lock_that_was_handed_over_is_not_over(store):
    store.acquire(LockRequest(KEY, "a", LONG, FIRST))
    store.acquire(LockRequest(KEY, "b", LONG, SECOND, Place()))
    store.release(KEY, "a")

    assert not store.reserve(KEY, FIRST, LONG).is_over


def test_a_reservation_that_does_not_tell_its_call_is_the_same_as_nobody(store):
    store.reserve(KEY, FIRST._replace(call=""), LONG)

    assert not store.reserve(KEY, SECOND._replace(call=""), LONG).is_same_call


def test_whose_it_is_takes_it_once_and_of_two_copies_the_first_wins(store, let_time_pass):
    reserved = store.reserve(KEY, FIRST, LONG)
    let_time_pass(TTL)

    copy = store.acquire(LockRequest(KEY, "a", LONG, FIRST))
    other_copy = store.acquire(LockRequest(KEY, "b", LONG, FIRST))

    assert copy.is_acquired
    assert not other_copy.is_acquired
    # The lock counts as held since the run's start, not since its publish.
    assert copy.holder.since > reserved.holder.since
    assert store.reserve(KEY, SECOND, LONG).is_running
    store.release(KEY, "a")
    assert store.holder(KEY) is None


def test_a_held_lock_is_not_reserved_not_even_for_its_own_task_id(store):
    store.acquire(LockRequest(KEY, "a", LONG, FIRST))

    assert not store.reserve(KEY, FIRST, LONG).is_reserved
    assert store.renew(KEY, "a", LONG)


def test_asking_again_reserves_for_the_full_time_again(store):
    first = store.reserve(KEY, FIRST, LONG / 2)

    again = store.reserve(KEY, FIRST, LONG)

    assert again.is_reserved
    assert store.holder(KEY) == again.holder == first.holder
    assert store.holder(KEY).ttl_left > LONG / 2


def test_a_reservation_ends_by_itself(store, let_time_pass):
    store.reserve(KEY, FIRST, TTL)

    let_time_pass(TTL * 1.2)

    assert store.holder(KEY) is None
    assert store.reserve(KEY, SECOND, LONG).is_reserved


def test_a_reservation_that_is_cancelled_is_anyones(store):
    store.reserve(KEY, FIRST, LONG)

    assert not store.cancel(KEY, "second")
    assert store.cancel(KEY, "first")

    assert not store.cancel(KEY, "first")
    assert store.reserve(KEY, SECOND, LONG).is_reserved


def test_what_runs_by_now_is_not_cancelled(store):
    store.reserve(KEY, FIRST, LONG)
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
    store.reserve(KEY, FIRST, LONG)

    store.cancel(KEY, "first", at_least_for=LONG)

    assert store.holder(KEY) is None


def test_what_is_cancelled_goes_to_the_first_in_line(store):
    store.reserve(KEY, FIRST, LONG)
    store.acquire(LockRequest(KEY, "b", LONG, SECOND, Place()))

    store.cancel(KEY, "first")

    assert store.holder(KEY).task_id == "second"
    assert store.acquire(LockRequest(KEY, "b", LONG, SECOND)).is_acquired


def test_who_stands_in_line_goes_before_a_reservation(store, let_time_pass):
    # Given a run that waits in line, and a lock that has expired
    store.acquire(LockRequest(KEY, "a", LONG, FIRST))
    store.acquire(LockRequest(KEY, "b", LONG, SECOND, Place()))
    store.renew(KEY, "a", 0.1)
    let_time_pass(0.2)

    answer = store.reserve(KEY, Claimant("third", "publisher", 1, "c2"), LONG)

    assert not answer.is_reserved
    assert answer.holder.task_id == "second"
    assert answer.is_same_call
    assert store.acquire(LockRequest(KEY, "b", LONG, SECOND)).is_acquired


def test_who_is_due_in_its_queue_goes_before_a_reservation(store, let_time_pass):
    store.acquire(LockRequest(KEY, "a", LONG, FIRST))
    store.acquire(LockRequest(KEY, "b", LONG, SECOND, Place(due_in=0.1)))
    store.renew(KEY, "a", 0.1)
    let_time_pass(0.2)

    answer = store.reserve(KEY, FIRST, LONG)

    assert not answer.is_reserved
    assert answer.holder.task_id == "second"
    assert not answer.is_running


def test_a_reservation_passes_one_that_is_not_due_and_is_counted(store):
    store.acquire(LockRequest(KEY, "a", LONG, FIRST))
    place = store.acquire(LockRequest(KEY, "b", LONG, SECOND, Place(due_in=LONG / 2))).place
    store.release(KEY, "a")

    assert store.reserve(KEY, FIRST, LONG).is_reserved

    assert store.acquire(LockRequest(KEY, "b", LONG, SECOND, place)).seen == 1


def test_what_was_reserved_beside_the_lock_is_given_back_with_taking_it(store):
    store.reserve(QUEUED, FIRST, LONG)

    assert store.acquire(
        LockRequest(KEY, "a", LONG, FIRST, reserved=Reserved(QUEUED, LONG))
    ).is_acquired

    assert store.holder(QUEUED) is None
    assert store.holder(KEY).task_id == "first"


def test_what_is_held_by_now_is_not_taken_for_reserved(store):
    store.acquire(LockRequest(QUEUED, "other", LONG, FIRST))

    assert store.acquire(
        LockRequest(KEY, "a", LONG, FIRST, reserved=Reserved(QUEUED, TTL))
    ).is_acquired

    assert store.renew(QUEUED, "other", LONG)


def test_what_somebody_else_reserved_beside_the_lock_stays(store):
    store.reserve(QUEUED, SECOND, LONG)

    store.acquire(LockRequest(KEY, "a", LONG, FIRST, reserved=Reserved(QUEUED, LONG)))

    assert store.holder(QUEUED).task_id == "second"


def test_what_was_reserved_beside_the_lock_is_kept_while_that_is_held(store):
    store.acquire(LockRequest(KEY, "b", LONG, SECOND))
    store.reserve(QUEUED, FIRST, LONG / 2)

    assert not store.acquire(
        LockRequest(KEY, "a", LONG, FIRST, reserved=Reserved(QUEUED, LONG))
    ).is_acquired

    assert store.holder(QUEUED).task_id == "first"
    assert store.holder(QUEUED).ttl_left > LONG / 2


def test_what_was_reserved_is_not_made_anew_once_it_is_over(store):
    store.acquire(LockRequest(KEY, "b", LONG, SECOND))

    store.acquire(LockRequest(KEY, "a", LONG, FIRST, reserved=Reserved(QUEUED, TTL)))

    assert store.holder(QUEUED) is None
