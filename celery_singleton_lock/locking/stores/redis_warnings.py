"""Warnings about a set-up of Redis that may cost locks."""

from __future__ import annotations

from redis.exceptions import RedisError

from ...errors import StoreError
from .base import ALL_REPLICAS
from .client.connections import as_fields
from .client.endpoint import Endpoint
from .client.script_client import ScriptClient


def eviction_warnings(client: ScriptClient) -> list[str]:
    """A warning if Redis may evict locks when its memory is full; else an empty list."""
    try:
        info = client.ask(client.endpoint.route.command, "INFO", "memory")
    except StoreError:
        return []  # a Redis user that may lock need not be allowed to send INFO
    memory = as_fields(info)
    policy = memory.get("maxmemory_policy", "noeviction")
    if policy == "noeviction" or memory.get("maxmemory", "0") == "0":
        return []
    return [
        f"The lock store {client.endpoint} may evict locks that are held, because its "
        f"maxmemory-policy is {policy}. Set it to noeviction, or use a separate Redis for the "
        "locks"
    ]


def failover_warnings(endpoint: Endpoint) -> list[str]:
    """A warning if a failover may promote a replica that lacks a lock; else an empty list.

    There is none for ``confirm=0``. It is never the default where a replica can take over, so the
    user has chosen it, and on some services nothing else works.
    """
    if endpoint.sentinels is None or endpoint.confirmed_by in (0, ALL_REPLICAS):
        return []
    try:
        priorities = endpoint.sentinels.priorities()
    except (RedisError, OSError):
        return []  # no Sentinel answers, so nothing can be said
    first = min(
        (priority for priority in priorities if priority), default=0
    )  # 0: never becomes primary
    less_preferred = sum(priority != first for priority in priorities)
    if less_preferred < endpoint.confirmed_by:
        return []  # each lock was confirmed by at least one of the replicas that go first
    return [
        f"The replicas of the lock store {endpoint} differ in their replica-priority "
        f"({', '.join(map(str, sorted(priorities)))}), so a failover may promote one that has not "
        "confirmed a lock. Give them the same priority, or set confirm to all"
    ]
