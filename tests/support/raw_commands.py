"""Reads and writes the keys of a store as a script does, in memory or in Redis."""

from __future__ import annotations

from typing import Any

from celery_singleton_lock.locking.stores.client.connections import ScriptCall
from celery_singleton_lock.locking.stores.redis import RedisStore
from celery_singleton_lock.locking.stores.scripts import build_script


def run_lua(store: RedisStore, source: str, *args: str | int) -> Any:
    """The answer of a script. An error is that of redis-py."""
    answer, _ = store.endpoint.route.run(ScriptCall(build_script(source), 0, args))
    return answer


def command(store: RedisStore, *words: str | int) -> Any:
    """The answer to one command."""
    return run_lua(store, "return redis.call(unpack(ARGV))", *words)


def all_keys(store: RedisStore) -> list[str]:
    """All keys of a small database."""
    _, keys = store.endpoint.route.command("SCAN", "0", "MATCH", "*", "COUNT", 100_000)
    return sorted(keys)
