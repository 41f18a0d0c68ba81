-- Interrupt the workflow that has the lock, if an older call of the same task has begun it. Its
-- queued steps no longer count, and the running ones learn of it at their next renewal.
--
-- KEYS  lock        lock key
-- KEYS  line        the lock's line
-- KEYS  newest      see acquire.lua
-- ARGV  task_name   the task of the newer call
-- ARGV  generation  when that call was published, in µs
-- ARGV  ttl_ms      the task's ttl in ms
-- Returns  1 interrupted, 0 no such workflow has the lock, or the newer call has to wait for a pause
--
-- USES  clock entry pause pass_on steps steps_expiry

local entry = read_entry(lock)
local flow = workflow_keys(entry.owner_token)
if not flow or redis.call("EXISTS", flow.stopped) == 1 or find_pause() then
  return 0
end
local its_generation, its_task = string.match(redis.call("GET", flow.call) or "", "^(%d+) (.*)")
if not its_generation then  -- it has reported nothing yet, so the grant is still remembered
  local run = cjson.decode(redis.call("HGET", newest, task_name) or "{}")
  its_generation, its_task = run.generation, run.fencing_token == entry.fencing_token and task_name
end
if its_task ~= task_name or tonumber(its_generation) >= tonumber(generation) then
  return 0
end
local now_ms = math.floor(now_in_us() / 1000)
stop(flow, "interrupted", now_ms)
if not prolong(entry, flow, now_ms, entry.owner_token == flow.token and tonumber(ttl_ms) or 0, 0) then
  pass_on(entry)
end
return 1
