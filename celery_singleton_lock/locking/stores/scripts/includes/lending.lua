-- Lends a lock that is kept for a retry to a direct call of the same task.
--
-- Freeing it instead would let the newer calls in line pass the retry, which would then overwrite
-- their work. The direct call holds it as a manual lock, so without a task id. But unlike any other,
-- it has a hold_ms, and its release keeps the lock for the retry again.
--
-- The field lender has the run that allows this, as JSON. It may stay when the lock is passed on.
--
-- LAZY
-- USES  clock

local function read_lender()
  local packed = redis.call("HGET", lock, "lender")
  return packed and cjson.decode(packed)
end

-- Allow it, for the retry of the run that has the lock.
local function offer()
  local task_id, worker, pid, call, since_us = unpack(
    redis.call("HMGET", lock, "task_id", "worker", "pid", "call", "since_us"))
  redis.call("HSET", lock, "lender", cjson.encode({
    task_id = task_id, worker = worker, pid = pid, call = call or "", since_us = since_us,
  }))
end

-- Not once the retry has asked for the lock, or a loop of direct calls could keep it out for ever.
-- Nor within a minimum hold of period_ms, which applies to direct calls too.
local function may_lend(entry, period_ms)
  local lender = entry.key == lock and entry.kept_for == "retry" and read_lender()
  return lender and lender.task_id == entry.task_id and entry.met == ""
    and (not period_ms or entry.since_us + period_ms * 1000 <= now_in_us())
end

-- After the direct call has taken the lock, which was to be kept for left_ms more.
local function note_loan(left_ms)
  redis.call("HSET", lock, "hold_ms", string.format("%.0f", left_ms), "others", 1)
end

-- The run for whose retry the lock is kept, if a direct call has borrowed it; else false.
local function lender_of(entry)
  local is_manual = entry.state == "held" and entry.task_id == ""
  return is_manual and (tonumber(entry.hold_ms) or 0) > 0 and read_lender()
end

-- Name that run in the lock again, as the direct call releases it.
local function return_to(lender)
  redis.call("HSET", lock, "task_id", lender.task_id, "worker", lender.worker, "pid", lender.pid,
    "call", lender.call, "since_us", lender.since_us)
end
