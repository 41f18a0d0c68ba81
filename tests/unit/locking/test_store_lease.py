"""R2, R4: what a lease knows of itself, by its own clock."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager
from threading import Event
from types import SimpleNamespace

import pytest

from celery_singleton_lock.errors import LeaseLostError, StoreError
from celery_singleton_lock.locking import store_lease
from celery_singleton_lock.locking.lease import NestedLease, NullLease
from celery_singleton_lock.locking.store_lease import HEARTBEAT_INTERVAL
from celery_singleton_lock.locking.stores.base import Place
from support.waiting import DEADLINE


@contextmanager
def lost_reply(store):
    """What is asked within is carried out, and its reply is lost."""
    store.loses_replies = True
    with pytest.raises(StoreError):
        yield
    store.loses_replies = False


def test_an_acquired_lease_is_held_and_has_a_fencing_token(new_lease):
    lease = new_lease()

    holder = lease.acquire().holder

    assert lease.is_held
    assert lease.fencing_token == holder.fencing_token > 0
    assert holder.task_id == "first"
    lease.check()


def test_a_refused_lease_learns_who_has_the_lock_and_frees_nothing(new_lease, store):
    new_lease(task_id="first").acquire()
    refused = new_lease(task_id="second")

    holder = refused.acquire().holder

    assert holder.task_id == "first"
    assert not refused.is_held
    assert not refused.is_lost
    asked = store.asked
    assert not refused.release()
    assert store.asked == asked
    assert store.holder("report").task_id == "first"


def test_a_released_lock_is_free_and_a_second_release_does_not_call_the_store(new_lease, store):
    lease = new_lease()
    lease.acquire()

    assert lease.release()

    asked = store.asked
    assert not lease.release()
    assert store.asked == asked
    assert not lease.is_lost
    new_lease(task_id="second").acquire()
    assert store.holder("report").task_id == "second"


def test_a_lease_that_is_not_renewed_is_lost_after_its_ttl(new_lease, clock):
    lease = new_lease(ttl=10)
    lease.acquire()

    clock.advance(9.9)
    assert not lease.is_lost
    clock.advance(0.1)

    assert lease.is_lost
    with pytest.raises(LeaseLostError, match="report"):
        lease.check()


def renewed_elsewhere(new_lease, store, clock):
    """A lease that is over by its own clock, and that the worker's main process has renewed."""
    lease = new_lease(ttl=10)
    lease.acquire()
    clock.advance(9)
    store.renew(lease.key, lease.claim.owner_token, lease.ttl)
    clock.advance(5)
    return lease


@pytest.mark.parametrize("is_nested", [False, True])
def test_a_lease_renewed_elsewhere_checks_the_store_once_and_stays_held(
    new_lease, store, clock, is_nested
):
    lease = renewed_elsewhere(new_lease, store, clock)
    lease = NestedLease(lease) if is_nested else lease
    asked = store.asked

    assert not lease.is_lost
    lease.check()
    clock.advance(9)
    lease.check()

    assert store.asked == asked + 1


def test_a_locally_expired_lease_counts_as_lost_only_while_the_store_is_down(
    new_lease, store, clock
):
    lease = renewed_elsewhere(new_lease, store, clock)

    store.is_down = True
    assert lease.is_lost
    with pytest.raises(LeaseLostError):
        lease.check()
    store.is_down = False

    lease.check()


def test_checking_an_expired_lease_does_not_recreate_its_lock(new_lease, store, clock):
    lease = new_lease(ttl=10)
    lease.acquire()
    clock.advance(10)

    assert lease.is_lost
    assert store.holder("report") is None
    new_lease(task_id="second").acquire()
    with pytest.raises(LeaseLostError):
        lease.check()


def test_a_renewal_reply_slower_than_the_ttl_does_not_confirm_the_lease(new_lease, store, clock):
    lease = renewed_elsewhere(new_lease, store, clock)
    renew_many = store.renew_many

    def slowly(claims):
        answers = renew_many(claims)
        clock.advance(10)
        return answers

    store.renew_many = slowly

    assert lease.is_lost


def test_the_check_of_a_lease_that_was_not_acquired_raises(new_lease, store):
    never, refused, unanswered = new_lease(), new_lease(), new_lease()
    new_lease(task_id="second").acquire()
    refused.acquire()
    with lost_reply(store):
        unanswered.acquire()

    for lease in (never, refused, unanswered):
        assert not lease.is_lost
        with pytest.raises(LeaseLostError, match="was not acquired"):
            lease.check()


def test_a_forked_child_checks_a_lease_against_the_store(new_lease, store, monkeypatch):
    # Given a child that the body has forked: nobody renews or releases its copy of the lease
    lease = new_lease()
    lease.acquire()
    monkeypatch.setattr(os, "getpid", lambda: lease.pid + 1)
    lease.check()

    store.release(lease.key, lease.claim.owner_token)  # as its parent does

    assert lease.is_lost
    with pytest.raises(LeaseLostError):
        lease.check()


def test_a_lease_is_timed_from_before_the_request_so_it_ends_before_the_stores_ttl(
    new_lease, clock
):
    # Given a store that takes three seconds to answer
    lease = new_lease(ttl=10)
    acquire = lease.store.acquire

    def slowly(*args):
        answer = acquire(*args)
        clock.advance(3)
        return answer

    lease.store.acquire = slowly
    lease.acquire()

    assert lease.expires_at == clock() - 3 + 10


def test_a_store_that_answers_after_the_ttl_gives_no_lease(new_lease, store, clock):
    lease = new_lease(ttl=10)
    acquire = store.acquire

    def slowly(*args):
        answer = acquire(*args)
        clock.advance(10)
        return answer

    store.acquire = slowly

    with pytest.raises(StoreError, match="took longer than the lock's TTL"):
        lease.acquire()
    assert not lease.is_held
    assert lease.fencing_token == 0


def test_a_late_release_leaves_the_next_holder_alone(new_lease, store, clock):
    # Given a lease that ran out, and a second run that took the lock
    first, second = new_lease(task_id="first", ttl=10), new_lease(task_id="second", ttl=10)
    first.acquire()
    clock.advance(11)
    second.acquire()

    # When the first run releases at last
    assert not first.release()

    assert first.is_lost
    assert store.holder("report").task_id == "second"


def test_fencing_tokens_grow_even_when_the_clock_stands_still(new_lease):
    tokens = []
    for _ in range(5):
        lease = new_lease()
        lease.acquire()
        tokens.append(lease.fencing_token)
        lease.release()

    assert tokens == sorted(set(tokens))


def test_an_acquire_retried_after_a_lost_reply_gives_the_same_lease(new_lease, store):
    lease = new_lease()
    with lost_reply(store):
        lease.acquire()

    assert lease.acquire().holder.task_id == "first"
    assert lease.is_held


def test_a_lock_can_be_released_although_its_acquire_reply_was_lost(new_lease, store):
    lease = new_lease()
    with lost_reply(store):
        lease.acquire()

    assert lease.release()
    assert store.holder("report") is None


def test_an_acquire_retried_after_a_lost_reply_keeps_its_place_in_line(new_lease, store):
    first, lease = new_lease(task_id="first"), new_lease(task_id="second")
    first.acquire()
    with lost_reply(store):
        lease.acquire(Place())
    third = new_lease(task_id="third").acquire(Place()).place

    assert lease.acquire(Place()).place.number < third.number
    lease.release()
    first.release()
    assert store.holder("report").task_id == "third"


def test_a_release_leaves_the_line_although_the_acquire_reply_was_lost(new_lease, store):
    first, lease = new_lease(task_id="first"), new_lease(task_id="second")
    first.acquire()
    with lost_reply(store):
        lease.acquire(Place())

    lease.release()

    first.release()
    assert store.holder("report") is None


def test_an_interrupted_release_can_be_retried(new_lease, store):
    lease = new_lease()
    lease.acquire()
    release, store.release = store.release, lambda *_: (_ for _ in ()).throw(SystemExit)
    with pytest.raises(SystemExit):
        lease.release()
    store.release = release

    assert lease.release()


def test_the_check_of_a_released_lease_raises(new_lease):
    lease = new_lease()
    lease.acquire()
    lease.release()

    with pytest.raises(LeaseLostError, match="was released"):
        lease.check()


def test_a_confirmed_loss_stays_a_loss(new_lease, clock):
    lease = new_lease()
    lease.acquire()

    lease.confirm(clock(), is_ours=False)
    lease.confirm(clock(), is_ours=True)

    assert lease.is_lost


def test_a_locally_expired_lease_is_not_restored(new_lease, clock, store):
    lease = new_lease(ttl=10)
    lease.acquire()
    store.lose_data()
    clock.advance(10)

    assert not lease.restore()
    assert store.holder("report") is None


def test_a_lease_that_is_restored_lives_a_full_ttl_from_then_on(new_lease, clock, store):
    lease = new_lease(ttl=10)
    lease.acquire()
    for _ in range(3):  # as often as the store loses it
        store.lose_data()
        clock.advance(9)
        assert lease.restore()
    clock.advance(9)

    assert lease.is_held
    assert store.holder("report") is not None


def test_a_lock_that_was_restored_and_then_deleted_stays_deleted(new_lease, store):
    lease = new_lease()
    lease.acquire()
    store.lose_data()
    assert lease.restore()

    store.release("report", lease.claim.owner_token)  # an operator, say

    assert not lease.restore()
    assert store.holder("report") is None


@pytest.mark.parametrize("is_answered", [True, False])
def test_a_released_lease_is_never_restored(new_lease, store, is_answered):
    lease = new_lease()
    lease.acquire()
    store.is_down = not is_answered
    if is_answered:
        lease.release()
    else:
        with pytest.raises(StoreError):
            lease.release()
    store.is_down = False
    store.lose_data()

    assert not lease.restore()
    assert store.holder("report") is None


def test_a_release_waits_for_a_lock_that_is_being_restored(new_lease, store):
    lease = new_lease()
    lease.acquire()
    store.lose_data()
    has_begun, may_go_on, restore = Event(), Event(), store.restore

    def slow_restore(*args):
        has_begun.set()
        assert may_go_on.wait(DEADLINE)
        return restore(*args)

    store.restore = slow_restore
    with ThreadPoolExecutor(2) as threads:
        restored = threads.submit(lease.restore)
        assert has_begun.wait(DEADLINE)
        released = threads.submit(lease.release)
        assert not wait([released], timeout=0.1).done
        may_go_on.set()

    assert restored.result()
    assert released.result()
    assert store.holder("report") is None


def test_a_late_confirmation_revives_a_locally_expired_lease(new_lease, clock):
    # Given a body that held the GIL for longer than the ttl, while the main process renewed
    lease = new_lease(ttl=10)
    lease.acquire()
    clock.advance(15)
    assert lease.is_lost

    lease.confirm(clock(), is_ours=True)

    assert lease.is_held
    assert not lease.is_lost


def test_a_nested_lease_is_lost_with_the_outer_one_and_does_not_release_it(new_lease, clock):
    lease = new_lease()
    lease.acquire()
    nested = NestedLease(lease)

    assert not nested.release()
    assert lease.is_held
    assert nested.fencing_token == lease.fencing_token
    clock.advance(31)
    assert nested.is_lost
    with pytest.raises(LeaseLostError):
        nested.check()


def test_the_null_lease_passes_every_check():
    lease = NullLease()

    lease.check()
    assert not lease.is_lost
    assert not lease.release()
    assert lease.fencing_token == 0


@pytest.fixture
def sleeps(store, monkeypatch):
    """For how long leases have slept in line, each time."""
    slept = []
    monkeypatch.setattr(store, "await_turn", lambda key, place, seconds: slept.append(seconds))
    return slept


def test_a_waiting_run_sleeps_until_its_next_heartbeat(new_lease, sleeps):
    new_lease(task_id="first").acquire()
    second = new_lease(task_id="second")
    second.acquire(Place())

    second.wait(60.0)

    assert sleeps == [HEARTBEAT_INTERVAL]


def test_a_waiter_wakes_when_the_holders_lease_would_expire(new_lease, sleeps):
    new_lease(task_id="first", ttl=0.2).acquire()
    second = new_lease(task_id="second")
    second.acquire(Place())

    second.wait(60.0)

    assert sleeps == [pytest.approx(0.2, abs=0.01)]
    assert sleeps[0] > 0.2


def test_a_waiter_sleeps_no_longer_than_its_timeout(new_lease, sleeps):
    new_lease(task_id="first").acquire()
    second = new_lease(task_id="second")
    second.acquire(Place())

    second.wait(0.1)

    assert sleeps == [0.1]


def test_a_waiter_takes_a_place_in_line_before_it_sleeps(new_lease, sleeps):
    new_lease(task_id="first").acquire()
    second = new_lease(task_id="second")
    second.acquire()

    assert second.wait(60.0).place is not None
    assert sleeps == []
    second.wait(60.0)
    assert len(sleeps) == 1


def test_a_waiter_acquires_the_lock_as_soon_as_a_minimum_hold_ends(
    new_lease, store, clock, monkeypatch
):
    # Given a store that is late to end a wait, as Redis is
    store.is_shared_between_processes = True
    store.await_turn = lambda key, owner, seconds: clock.advance(seconds + 0.1)
    monkeypatch.setattr(store_lease, "time", SimpleNamespace(sleep=clock.advance))
    first, second, began = new_lease(), new_lease(task_id="second"), clock()
    first.at_least_for = 3.0
    first.acquire()
    first.release()

    while not second.wait(60.0).is_acquired:
        pass

    assert clock() - began == pytest.approx(3.0, abs=0.005)
