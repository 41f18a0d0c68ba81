"""Tasks of all policies and scopes, and with limits, for random accidents; see worker_app."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager

from celery_singleton_lock.locking.stores.base import LockStore
from waiting import SHORT_TTL
from worker_app import LONGEST_HOLD, _client, _recorded, by_label

_ONCE = {"lock_scope": "one_in_total"}
#: Way → its options.
WAYS = {
    "wait": {"on_conflict": "wait"},
    "skip": {"on_conflict": "skip"},
    "fail": {"on_conflict": "fail"},
    "join": {"on_conflict": "join"},
    "rerun": {"on_conflict": "rerun"},
    "one_queued": {"lock_scope": "one_queued_one_running"},
    "once_or_skip": {**_ONCE, "on_conflict": "skip"},
    "once_or_fail": {**_ONCE, "on_conflict": "fail"},
    "once_or_wait": {**_ONCE, "on_conflict": "wait"},
    "once_or_join": {**_ONCE, "on_conflict": "join"},
    "limit": {"on_conflict": "wait", "lock_limit": 3},
    "limit_or_skip": {"on_conflict": "skip", "lock_limit": 2},
}
if hasattr(LockStore, "note_delayed"):  # workers of 64d00bf import this module too
    WAYS["debounce"] = {"on_conflict": "debounce"}


def limit_of(way: str) -> int:
    """How many of its runs may go on at once."""
    return WAYS[way].get("lock_limit", 1)


@contextmanager
def bodies_stay(label: str) -> Iterator[None]:
    """No body of that label ends during the block, so that a kill finds even a short one."""
    _client(os.getpid()).set(_stay(label), 1, ex=round(LONGEST_HOLD))
    try:
        yield
    finally:
        _client(os.getpid()).delete(_stay(label))


def _stay(label: str) -> str:
    return f"accident_tasks:stay:{label}"


def work(self, label, seconds, number=0):
    """Takes so long."""
    with _recorded(self, label):
        time.sleep(seconds)
        while _client(os.getpid()).exists(_stay(label)):
            time.sleep(0.02)
    return number


TASKS = {
    way: by_label(
        name=f"accident_tasks.{way}",
        lock_name=f"worker_app.accident_{way}",  # so that each task can be paused alone
        lock_ttl=SHORT_TTL,
        acks_late=True,
        reject_on_worker_lost=True,
        **options,
    )(work)
    for way, options in WAYS.items()
}
