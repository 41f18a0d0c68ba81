"""Lets the entries in a Redis broker's list of waiting messages lapse, without a wait."""

from __future__ import annotations

import redis

from celery_singleton_lock.worker.brokers.redis_list import RETURNS_AFTER

LIST = "unacked_index:held-back"


def let_entries_lapse(
    client: redis.Redis, are_deliveries_old: bool = True, prefix: str = ""
) -> None:
    """Make all entries older than the limit, and as a rule kombu's times of delivery too."""
    for key in (LIST, "unacked_index") if are_deliveries_old else (LIST,):
        for tag in client.zrange(prefix + key, 0, -1):
            client.zadd(prefix + key, {tag: -2 * RETURNS_AFTER}, xx=True, incr=True)
