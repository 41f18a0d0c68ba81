-- Lends an entry that is kept for a retry to a direct call of the same task.
--
-- Freeing it instead would let the newer calls in line pass the retry, which would then overwrite
-- their work. So the direct call holds it under the retry's task id, and its release keeps it again.
-- If the retry comes meanwhile, it waits as it does while its previous attempt is still running.
--
-- The field lender has the task id of a run that allows this: see commands/hold.lua.
--
-- LAZY
-- USES  clock

-- A minimum hold of period_ms applies to a direct call too.
local function is_lent(entry, period_ms)
  return entry.kept_for == "retry" and redis.call("HGET", entry.key, "lender") == entry.task_id
    and (not period_ms or entry.since_us + period_ms * 1000 <= now_in_us())
end

-- After the direct call has taken the entry: have its release keep that for the ms that were left.
local function promise_again(key, task_id, left_ms)
  local hold_ms = string.format("%.0f", left_ms)
  redis.call("HSET", key, "hold_ms", hold_ms, "others", 1, "lender", task_id)
end
