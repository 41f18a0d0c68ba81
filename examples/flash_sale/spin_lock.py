"""The SETNX lock that many tutorials show, for comparison. Do not copy it.

It works as long as nothing goes wrong, but:

- if its process is killed between SETNX and EXPIRE, the item stays locked for ever;
- if its process is killed later, the item stays locked until the TTL has passed;
- if the work takes longer than the TTL, a second run starts, and the first deletes its lock;
- a run that waits polls Redis a thousand times a second, and occupies a worker process.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager

import redis

LOCK_TTL = 30
PAUSE = 0.001


@contextmanager
def spin_lock(client: redis.Redis, key: str, ttl: int = LOCK_TTL) -> Iterator[None]:
    """Hold ``key`` for the ``with`` block, polling until it is free."""
    while not client.setnx(key, "held"):
        time.sleep(PAUSE)
    client.expire(key, ttl)
    try:
        yield
    finally:
        client.delete(key)
