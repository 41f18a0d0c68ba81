"""Three ways to run three at a time, tasks with a rate or a minimum hold, and a debounced one."""

from __future__ import annotations

import json
import math
import random
import time
from functools import partial
from typing import Any

import redis

from celery_singleton_lock import SingletonTask, lock

from .apps import BROKER_URL, new_app

#: A list on the broker: when each body began and ended, by ``time.monotonic()``, and its number.
RAN = "ran"
AT_ONCE = 3
PER_SECOND = 50
HOLDS = (0.1, 1.0, 3.0)

app = new_app("limited")
client = redis.Redis.from_url(BROKER_URL)
locked = partial(app.task, base=SingletonTask, shared=False, lock_args=(), on_conflict="wait")


def work(number: int, seconds: float, shard: int = 0) -> None:  # noqa: ARG001  # it chooses a lock
    """Take so long, and write that down."""
    began = time.monotonic()
    time.sleep(seconds)
    client.rpush(RAN, json.dumps([began, time.monotonic(), number]))


with_limit = locked(name="with_limit", lock_limit=AT_ONCE)(work)
in_shards = locked(name="in_shards", lock_args="shard")(work)
with_rate = locked(name="with_rate", lock_rate=f"{PER_SECOND}/s", lock_limit=math.inf)(work)
spaced = {hold: locked(name=f"{hold}s", lock_min_hold_from_start=hold)(work) for hold in HOLDS}
debounced = locked(name="debounced", on_conflict="debounce")(work)


@app.task(bind=True, shared=False, max_retries=None)
def manual(self: Any, number: int, seconds: float, shard: int) -> None:
    """Take any of three locks, or try again in about a second."""
    for seat in range(AT_ONCE):
        if lease := lock(app, "manual", seat).acquire():
            work(number, seconds, shard)
            lease.release()
            return
    raise self.retry(countdown=random.uniform(0.5, 1.5))
