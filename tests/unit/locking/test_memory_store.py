"""The store in memory forgets what is over, whoever asks for it again."""

from __future__ import annotations

from celery_singleton_lock.locking.stores.base import (
    NEWEST_LIVES,
    SERVED_LIVES,
    Claimant,
    Generation,
    LockRequest,
    Place,
)
from celery_singleton_lock.locking.stores.memory import MemoryStore
from support.fake_clock import FakeClock

ME = Claimant("me", "celery@here", 11)
THEM = Claimant("them", "celery@there", 7)


def use_all_there_is(store, key):
    """A lock that is kept after its release, a line, a count, an update, a reservation."""
    store.acquire(LockRequest(key, "a", 60.0, ME, generation=Generation("shop.index", 0)))
    store.acquire(LockRequest(key, "b", 60.0, THEM, Place(due_in=0.5)))
    store._lines.count_served(key, True)
    store.release(key, "a", at_least_for=5.0)
    store.reserve(f"queued:{key}", ME, 60.0)


def sizes(store):
    tables = store._entries.by_key, store._lines.by_key, store._lines._served, store._history.newest
    return [len(table) for table in tables]


def test_expired_entries_are_swept_without_being_accessed():
    clock = FakeClock()
    store = MemoryStore(clock=clock)
    for number in range(100):
        use_all_there_is(store, f"lock {number}")
    assert sizes(store) == [200, 100, 100, 100]
    clock.advance(max(NEWEST_LIVES, SERVED_LIVES) + 1)

    store.acquire(LockRequest("another", "c", 60.0, ME))

    assert sizes(store) == [1, 0, 0, 0]
    assert store._lines._served_until == {}


def test_a_sweep_keeps_unexpired_entries():
    clock = FakeClock()
    store = MemoryStore(clock=clock)
    use_all_there_is(store, "report")
    store.acquire(LockRequest("held", "a", 60.0, ME))
    clock.advance(2.4)  # in its queue a place lives two seconds longer than it takes to be due

    store.acquire(LockRequest("another", "c", 1.0, ME))

    assert sizes(store) == [4, 1, 1, 1]
    assert not store.acquire(LockRequest("held", "b", 60.0, THEM)).is_acquired


def test_the_served_count_is_kept_while_a_waiter_is_queued():
    clock = FakeClock()
    store = MemoryStore(clock=clock)
    use_all_there_is(store, "report")
    clock.advance(SERVED_LIVES - 1)
    store.acquire(LockRequest("report", "a", 1000.0, ME))
    store.acquire(LockRequest("report", "b", 60.0, THEM, Place(due_in=500.0)))
    clock.advance(2)

    store.acquire(LockRequest("another", "c", 60.0, ME))

    assert store._lines._served == {"report": 1}


def test_fencing_tokens_keep_growing_after_an_entry_is_swept():
    clock = FakeClock()
    store = MemoryStore(clock=clock)
    first = store.acquire(LockRequest("report", "a", 1.0, ME)).holder.fencing_token
    clock.advance(1.0)
    store.acquire(LockRequest("another", "a", 1.0, ME))
    clock.advance(-5.0)

    assert "report" not in store._entries.by_key
    again = store.acquire(LockRequest("report", "b", 1.0, THEM)).holder.fencing_token

    assert again > first


def test_an_emptied_line_leaves_no_data():
    store = MemoryStore()
    for owner in "abc":
        claimant = Claimant(owner, "celery@here", 11)
        store.acquire(LockRequest("report", owner, 60.0, claimant, Place()))
    store.release("report", "a")
    store.acquire(LockRequest("report", "b", 60.0, Claimant("b", "celery@here", 11)))
    store.release("report", "c", may_wait=True)
    store.release("report", "b")

    assert sizes(store)[:3] == [0, 0, 0]


def test_the_store_sweeps_at_most_once_a_second():
    clock = FakeClock()
    store = MemoryStore(clock=clock)
    store.acquire(LockRequest("report", "a", 0.5, ME))
    clock.advance(0.9)
    store.acquire(LockRequest("another", "a", 0.5, ME))
    assert len(store._entries.by_key) == 2

    clock.advance(0.1)
    store.acquire(LockRequest("a third", "a", 0.5, ME))

    assert set(store._entries.by_key) == {"another", "a third"}
