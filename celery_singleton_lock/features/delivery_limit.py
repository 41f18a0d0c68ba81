"""The delivery limit."""

from __future__ import annotations

from ..locking.stores.operations import Operation, Record, RunsOperations, store_method

# --- in the store ---

_LUA = """
-- Count how often a run was started that may kill its worker each time.
--
-- KEYS  starts     sorted set: the owner tokens of the run's starts so far
-- ARGV  own_token  owner token of this start
-- ARGV  lives_ms   ms that all starts are remembered from now on
-- Returns  how many starts there were, including this one
redis.call("ZADD", starts, 0, own_token)  -- our Redis user may not be allowed to send SADD
redis.call("PEXPIRE", starts, lives_ms)
return redis.call("ZCARD", starts)
"""


def _in_memory(starts: Record, now_ms: int, own_token: str, lives_ms: int) -> int:
    starts.value, starts.expires_at_ms = {*(starts.value or ()), own_token}, now_ms + lives_ms
    return len(starts.value)


COUNT_START = Operation(_LUA, _in_memory)


@store_method
def count_start(store: RunsOperations, name: str, owner_token: str, seconds: float) -> int:
    lives_ms = max(1, round(seconds * 1000))
    return int(store.run_operation(COUNT_START, name, own_token=owner_token, lives_ms=lives_ms))
