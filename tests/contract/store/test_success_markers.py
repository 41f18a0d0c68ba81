"""A copy of a message finds the mark of its succeeded run, and cancelled runs leave the line."""

from __future__ import annotations

import pytest

from celery_singleton_lock.locking.stores.base import Claimant, LockRequest, Mark, Place

pytestmark = pytest.mark.quick

KEY = "singleton:{7}:1:report:42"
LONG = 60.0
NEEDED = Mark("singleton:{7}:done:1", LONG, is_needed=True)
IF_MET = NEEDED._replace(is_needed=False)
FIRST, COPY, OTHER = (Claimant(name, "celery@here", 7) for name in ("same", "same", "other"))


def asks(store, owner, claimant=COPY, place=None, mark=NEEDED, key=KEY):
    """Ask for the lock with this owner token, by default as a second copy of a message."""
    return store.acquire(LockRequest(key, owner, LONG, claimant, place, mark=mark))


def test_a_copy_of_a_message_whose_run_has_succeeded_does_not_get_the_lock(store):
    assert asks(store, "first", FIRST).is_acquired
    store.release(KEY, "first", mark=NEEDED)

    answer = asks(store, "copy")

    assert (answer.is_acquired, answer.is_done) == (False, True)
    assert store.holder(KEY) is None


def test_a_run_that_did_not_succeed_leaves_no_mark(store):
    asks(store, "first", FIRST)
    store.release(KEY, "first")

    assert asks(store, "copy").is_acquired


def test_another_message_does_not_find_the_mark_whatever_its_task_id(store):
    asks(store, "first", FIRST)
    store.release(KEY, "first", mark=NEEDED)

    assert asks(store, "again", FIRST, mark=Mark("singleton:{7}:done:2")).is_acquired


def test_a_mark_lapses(store, let_time_pass):
    asks(store, "first", FIRST)
    store.release(KEY, "first", mark=NEEDED._replace(seconds=0.2))

    let_time_pass(0.3)

    assert asks(store, "copy").is_acquired


@pytest.mark.parametrize("is_met", [True, False])
def test_of_a_message_that_is_not_likely_to_come_twice_only_a_copy_that_came_leaves_the_mark(
    store, is_met
):
    asks(store, "first", FIRST, mark=IF_MET)
    if is_met:
        assert not asks(store, "copy", mark=IF_MET).is_done

    store.release(KEY, "first", mark=IF_MET)

    assert asks(store, "copy", mark=IF_MET).is_done is is_met


def test_so_it_does_if_the_run_has_started_again_since_in_another_process(store):
    asks(store, "first", FIRST, mark=IF_MET)
    asks(store, "copy", mark=IF_MET)
    asks(store, "first", FIRST._replace(pid=8), mark=IF_MET)

    store.release(KEY, "first", mark=IF_MET)

    assert asks(store, "copy", mark=IF_MET).is_done


def test_somebody_else_who_meets_the_lock_is_no_reason_for_a_mark(store):
    asks(store, "first", FIRST, mark=IF_MET)
    asks(store, "other", OTHER, mark=Mark("singleton:{7}:done:2"))

    store.release(KEY, "first", mark=IF_MET)

    assert asks(store, "copy").is_acquired


def test_a_run_that_has_lost_its_lock_leaves_the_mark_all_the_same(store):
    asks(store, "first", FIRST)
    store.release(KEY, "first")
    asks(store, "other", OTHER, mark=None)

    assert not store.release(KEY, "first", mark=NEEDED)

    assert asks(store, "copy").is_done
    assert store.holder(KEY).task_id == "other"


def test_who_has_the_lock_already_gets_it_again_in_spite_of_the_mark(store):
    asks(store, "first", FIRST)
    asks(store, "copy", key=KEY + "0")
    store.release(KEY, "first", mark=NEEDED)

    assert asks(store, "copy", key=KEY + "0").is_acquired


@pytest.mark.parametrize("is_handed_over", [True, False])
def test_a_copy_that_finds_the_mark_leaves_the_line(store, is_handed_over):
    # Given a copy of a message that waits in line, and another run behind it
    asks(store, "other", OTHER, mark=None)
    place = asks(store, "copy", place=Place()).place
    asks(store, "last", Claimant("last", "celery@here", 7), Place(), mark=None)
    if is_handed_over:
        store.release(KEY, "other")

    # When the first copy of that message succeeds, with another lock
    store.acquire(LockRequest(KEY + "0", "first", LONG, FIRST))
    store.release(KEY + "0", "first", mark=NEEDED)
    assert asks(store, "copy", place=place).is_done

    # Then the lock goes to the run behind it
    if not is_handed_over:
        store.release(KEY, "other")
    assert store.holder(KEY).task_id == "last"


@pytest.mark.parametrize("due_in", [None, 1.0])
def test_who_will_not_come_leaves_the_line(store, due_in):
    asks(store, "other", OTHER, mark=None)
    place = asks(store, "gone", FIRST, Place(due_in=due_in), mark=None).place
    asks(store, "last", Claimant("last", "celery@here", 7), Place(), mark=None)

    store.cancel(KEY, FIRST.task_id, place=place)
    store.release(KEY, "other")

    assert store.holder(KEY).task_id == "last"


def test_nobody_else_can_have_it_leave(store):
    asks(store, "other", OTHER, mark=None)
    place = asks(store, "first", FIRST, Place(), mark=None).place

    store.cancel(KEY, "a stranger", place=place)
    store.release(KEY, "other")

    assert store.holder(KEY).task_id == FIRST.task_id


@pytest.mark.parametrize("is_handed_over", [True, False])
def test_who_died_in_line_gets_no_lock_and_keeps_none(store, is_handed_over):
    asks(store, "other", OTHER, mark=None)
    asks(store, "dead", FIRST, Place(), mark=None)
    if is_handed_over:
        store.release(KEY, "other")

    store.release(KEY, "dead", may_wait=True)
    if not is_handed_over:
        store.release(KEY, "other")

    assert store.holder(KEY) is None
