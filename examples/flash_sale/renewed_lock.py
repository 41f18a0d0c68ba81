"""redis-py's ``Lock``, used with care, for comparison.

It has an owner token, so it never releases another process's lock. A thread renews it, so a slow
task keeps its lock although the expiry is short. An expiry above the task's time limit would be
simpler and as safe, but a killed process would then block everybody for that long.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import redis

#: Seconds between two attempts. With redis-py's default of 0.1, a free lock can sit unused.
PAUSE = 0.001


@contextmanager
def renewed_lock(client: redis.Redis, key: str, ttl: float) -> Iterator[None]:
    """Hold ``key`` for the ``with`` block, polling until it is free."""
    # Not thread-local, because the renewing thread needs the owner token too.
    lock = client.lock(key, timeout=ttl, sleep=PAUSE, thread_local=False)
    done = threading.Event()

    def renew() -> None:
        while not done.wait(ttl / 3):
            # Not acquired yet, or Redis is down. If the lock was lost, its release raises an error.
            with suppress(redis.RedisError):
                lock.reacquire()

    threading.Thread(target=renew, daemon=True).start()  # first, so that others do not wait for it
    try:
        with lock:
            yield
    finally:
        done.set()
