"""All that is in a Redis, as JSON, and how to put it back as if it had been left a moment ago."""

from __future__ import annotations

import json
import re
import time
from typing import Any

import redis

#: The whole seconds of a time, which may go on with ms or µs.
_SECONDS = re.compile(r"(?<![\w.])\d{10}(?=(\d{3}){0,2}(?!\w))")
#: No time that is stored is further from its snapshot, so any other number is no time.
_FURTHEST = 40 * 86_400


def take(client: redis.Redis) -> dict[str, Any]:
    """The time, and for each key its type, the ms that it has left (-1: no end) and its value."""
    readers = {
        "hash": client.hgetall,
        "list": lambda key: client.lrange(key, 0, -1),
        "set": lambda key: sorted(client.smembers(key)),
        "string": client.get,
        "zset": lambda key: dict(client.zrange(key, 0, -1, withscores=True)),
    }
    keys = {}
    for key in sorted(client.keys()):
        kind, ms_left = client.type(key), client.pttl(key)
        if kind in readers and (value := readers[kind](key)):  # else it has just expired
            keys[key] = [kind, ms_left, value]
    return {"at": int(time.time()), "keys": keys}


def restore(snapshot: dict[str, Any], client: redis.Redis, age: int = 0) -> None:
    """Write a snapshot as if it had been taken ``age`` seconds ago.

    Times that are numbers are all moved by the same amount. Celery's dates stay as they are.
    """
    shift = int(time.time()) - 1 - age - snapshot["at"]

    def shifted(found: re.Match[str]) -> str:
        is_time = abs(int(found[0]) - snapshot["at"]) < _FURTHEST
        return str(int(found[0]) + shift) if is_time else found[0]

    writers = {
        "hash": lambda key, value: client.hset(key, mapping=value),
        "list": lambda key, value: client.rpush(key, *value),
        "set": lambda key, value: client.sadd(key, *value),
        "string": client.set,
        "zset": client.zadd,
    }
    keys = json.loads(_SECONDS.sub(shifted, json.dumps(snapshot["keys"])))
    for key, (kind, ms_left, value) in keys.items():
        writers[kind](key, value)
        if ms_left >= 0:
            client.pexpire(key, ms_left - 1000 * age)
