-- Interrupt the workflow that has the lock, if an older call of the same task has begun it. Its
-- queued steps no longer count, and the running ones learn of it at their next renewal.
--
-- KEYS  lock        lock key
-- KEYS  line        the lock's line
-- KEYS  newest      see acquire.lua
-- ARGV  task_name   the task of the newer call
-- ARGV  generation  when that call was published, in µs
-- ARGV  ttl_ms      the task's ttl in ms
-- Returns  1 interrupted, 0 no such workflow has the lock
--
-- USES  clock entry pass_on steps steps_expiry

local entry, packed = read_entry(lock), redis.call("HGET", newest, task_name)
local flow, run = workflow_of(entry.owner_token), packed and cjson.decode(packed)
if not flow or redis.call("EXISTS", flow.stopped) == 1 then
  return 0
elseif not run or run.fencing_token ~= entry.fencing_token
  or tonumber(run.generation) >= tonumber(generation) then
  return 0
end
local now_ms = math.floor(now_in_us() / 1000)
stop(flow, "interrupted", now_ms)
if not prolong(entry, flow, now_ms, entry.owner_token == flow.token and tonumber(ttl_ms) or 0, 0) then
  pass_on(entry)
end
return 1
