"""Reservations for tests that have a store, but no caller."""

from __future__ import annotations

from celery_singleton_lock.locking.keys import queued_key
from celery_singleton_lock.locking.stores.calls import QueuedCall

_AS_STORED_BY_0_6 = """
-- KEYS  key  the lock, or a key beside it
-- ARGV  task_id
-- ARGV  worker
-- ARGV  pid
-- ARGV  call
-- ARGV  ms
-- USES  clock
redis.call("HSET", key, "owner_token", "", "heir", "", "task_id", task_id, "worker", worker,
  "pid", pid, "call", call, "since_us", string.format("%.0f", now_in_us()), "fencing_token", "0",
  "hold_ms", ms)
redis.call("PEXPIRE", key, ms)
"""


def reserve(store, key, claimant, seconds):
    """Ask as ``delay()`` does for a task that drops a call for any other one of the lock."""
    queued = QueuedCall("", queued_key(key), seconds, patience=seconds, yields_to_any=True)
    return store.reserve(key, claimant, queued)


def reserve_as_before(store, key, claimant, seconds):
    """Write a reservation as 0.6 does, which also reserves the lock itself."""
    store.run_operation(_AS_STORED_BY_0_6, key, **claimant._asdict(), ms=round(seconds * 1000))
