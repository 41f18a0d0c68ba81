"""Clients that take locks as fast as they can, and write down when each of them had which.

``python lock_users.py URL SEED THREADS CONFIRMED_WITHIN`` prints one JSON line per lease that has
ended, until its standard input closes; then one line ``{"tries": ..., "errors": ...}``.
"""

from __future__ import annotations

import json
import random
import sys
import threading
import time
from contextlib import suppress
from typing import Any, NamedTuple

from celery_singleton_lock.errors import StoreError
from celery_singleton_lock.locking.renewal import LeaseRenewer
from celery_singleton_lock.locking.store_lease import StoreLease, new_owner_token
from celery_singleton_lock.locking.stores import store_from_url
from celery_singleton_lock.locking.stores.base import Claimant, LockRequest, Place
from celery_singleton_lock.locking.stores.client import connections

#: Few enough that most locks are wanted by several at once; over several nodes of a cluster.
KEYS = [f"singleton:{{{number}}}:1:busy" for number in range(0, 64, 5)]
#: Seconds: shorter than some leases are held, longer than a failover takes.
TTL = 6.0


class Use(NamedTuple):
    """One lease, as its user saw it.

    Attributes:
        key: The lock key.
        start: When it was surely held, by ``time.monotonic()``.
        end: Until when it was surely held: its release began, or it was known to be lost.
        fencing_token: Its number.
        was_handed_over: Whether it stood in line for the lock.
    """

    key: str
    start: float
    end: float
    fencing_token: int
    was_handed_over: bool


def use(store: Any, renewer: LeaseRenewer, chance: random.Random) -> Use | None:
    """Take one lock, hold it for a moment, and give it back; ``None`` if it could not be had."""
    request = LockRequest(chance.choice(KEYS), new_owner_token(), TTL, Claimant("", "user", 1))
    lease = StoreLease(store, request)
    give_up_at = time.monotonic() + 0.3
    waited = False
    try:
        answer = lease.acquire(Place() if chance.random() < 0.5 else None)
        while not answer.is_acquired and lease._place and time.monotonic() < give_up_at:
            answer, waited = lease.wait(0.3), True
    except StoreError:
        _release(lease)
        raise
    if not answer.is_acquired:
        _release(lease)
        return None
    start = time.monotonic()
    renewer.add(lease, lambda _: None)
    # Most are short; some outlive a failover, which only renewals and restores can do.
    until = start + (chance.uniform(0, 0.02) if chance.random() < 0.99 else chance.uniform(2, 8))
    end = start
    while (now := time.monotonic()) < until and not lease.seems_lost:
        end = now
        time.sleep(0.001)
    if not lease.seems_lost:
        end = time.monotonic()
    renewer.forget(lease)
    _release(lease)
    return Use(request.key, start, end, lease.fencing_token, waited)


def _release(lease: StoreLease) -> None:
    with suppress(StoreError):
        lease.release()


def main(url: str, seed: int, threads: int) -> None:
    """Until the standard input closes."""
    is_over, printing = threading.Event(), threading.Lock()
    store, renewer = store_from_url(url, "the test"), LeaseRenewer()
    counts = {"tries": 0, "errors": 0}

    def run(number: int) -> None:
        chance = random.Random(seed * 1000 + number)
        while not is_over.is_set():
            counts["tries"] += 1
            try:
                used = use(store, renewer, chance)
            except StoreError:
                counts["errors"] += 1
                time.sleep(0.05)
                continue
            if used:
                with printing:
                    print(json.dumps(used), flush=True)

    all_threads = [threading.Thread(target=run, args=(number,)) for number in range(threads)]
    for thread in all_threads:
        thread.start()
    sys.stdin.read()
    is_over.set()
    for thread in all_threads:
        thread.join()
    print(json.dumps(counts), flush=True)


if __name__ == "__main__":
    connections.CONFIRMED_WITHIN = float(sys.argv[4])
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
