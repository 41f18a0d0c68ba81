"""Debouncing."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

from ..errors import Holder
from ..locking.keys import beside
from ..locking.stores.base import NEWEST_LIVES, DelayedCall
from ..locking.stores.operations import Operation, Record, RunsOperations, store_method

# --- in the store. DelayedCall has the rules ---

_LUA = """
-- Remember the newest delayed call of a task, or ask whether a call gives way to it.
--
-- USES  clock
-- KEYS  burst           hash. generation, due_ms, task_id, worker, pid: of the newest call that a
--                       worker has received. due_ms is "" if that call was revoked. passed: the
--                       generation of the last call that did not give way. until_ms: when the calls
--                       that have given way since then must be made up for, or ""
-- ARGV  event           what has become of the call: "received", "revoked" or "due"
-- ARGV  own_generation  when the call was published, in µs
-- ARGV  own_task_id     task id of the call
-- ARGV  own_worker      worker that has the call
-- ARGV  own_pid         pid of the asking process
-- ARGV  due_in_ms       ms until the call is due
-- ARGV  soon_ms         ms within which a newer call has to be due, for this one to give way
-- ARGV  longest_ms      ms for which calls may give way, if this one is the first to do so
-- ARGV  lives_ms        ms that the newest call is remembered after it is due
-- Returns  for "due": {task id, worker, pid, generation} of the call to give way to; else nil
local generation, due_ms, task_id, worker, pid, passed, until_ms = unpack(redis.call("HMGET", burst,
  "generation", "due_ms", "task_id", "worker", "pid", "passed", "until_ms"))
local now_ms, own, newest = math.floor(now_in_us() / 1000), tonumber(own_generation),
  tonumber(generation or 0)

if event == "received" and own > newest then
  redis.call("HSET", burst, "generation", own_generation, "due_ms", now_ms + due_in_ms,
    "task_id", own_task_id, "worker", own_worker, "pid", own_pid)
  redis.call("PEXPIRE", burst, due_in_ms + lives_ms)
elseif event == "revoked" and own == newest then
  redis.call("HSET", burst, "due_ms", "", "until_ms", "")
elseif event == "due" and generation and own_generation ~= passed then
  local starts_ms = math.max(now_ms, tonumber(due_ms) or math.huge)
  local gives_way = own < newest and starts_ms <= now_ms + soon_ms
  if own > tonumber(passed or 0) then  -- else a newer call does its work already
    until_ms = tonumber(until_ms or "") or now_ms + longest_ms
    gives_way = gives_way and starts_ms <= until_ms
    if gives_way then
      redis.call("HSET", burst, "until_ms", until_ms)
    else
      redis.call("HSET", burst, "passed", own_generation, "until_ms", "")
    end
  end
  return gives_way and {task_id, worker, pid, generation} or nil
end
return nil
"""


@dataclass
class _Burst:
    """The fields of the script's hash. ``newest`` is its answer for a call that gives way."""

    newest: tuple[str, str, int, int] | None = None
    generation: int = 0
    due_ms: float = math.inf
    passed: int = 0
    until_ms: int = 0


def _in_memory(record: Record, now_ms: int, event: str, own_generation: int, **args: Any) -> Any:
    burst = record.value = record.value or _Burst()
    if event == "received" and own_generation > burst.generation:
        burst.newest = args["own_task_id"], args["own_worker"], args["own_pid"], own_generation
        burst.generation, burst.due_ms = own_generation, now_ms + args["due_in_ms"]
        record.expires_at_ms = now_ms + args["due_in_ms"] + args["lives_ms"]
    elif event == "revoked" and own_generation == burst.generation:
        burst.due_ms, burst.until_ms = math.inf, 0
    elif event == "due" and burst.newest and own_generation != burst.passed:
        starts_ms = max(now_ms, burst.due_ms)
        gives_way = own_generation < burst.generation and starts_ms <= now_ms + args["soon_ms"]
        if own_generation > burst.passed:  # else a newer call does its work already
            burst.until_ms = burst.until_ms or now_ms + args["longest_ms"]
            gives_way = gives_way and starts_ms <= burst.until_ms
            if not gives_way:
                burst.passed, burst.until_ms = own_generation, 0
        return burst.newest if gives_way else None
    return None


BURST = Operation(_LUA, _in_memory)


@store_method
def note_delayed(store: RunsOperations, call: DelayedCall, is_revoked: bool) -> None:
    _run_for(store, call, "revoked" if is_revoked else "received")


@store_method
def newer_delayed(store: RunsOperations, call: DelayedCall) -> Holder | None:
    newer = _run_for(store, call, "due")
    if not newer:
        return None
    task_id, worker, pid, generation = newer
    return Holder(task_id, worker, int(pid), int(generation) / 1_000_000, fencing_token=0)


def _run_for(store: RunsOperations, call: DelayedCall, event: str) -> Any:
    return store.run_operation(
        BURST,
        f"{beside(call.key, 'burst')}:{call.task_name}",
        event=event,
        own_generation=call.generation,
        own_task_id=call.claimant.task_id,
        own_worker=call.claimant.worker,
        own_pid=call.claimant.pid,
        due_in_ms=round(call.due_in * 1000),
        soon_ms=round(call.soon * 1000),
        longest_ms=round(call.longest * 1000),
        lives_ms=round(NEWEST_LIVES * 1000),
    )
