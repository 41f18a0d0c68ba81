-- What people see of the workflows that have a lock. Changes nothing.
--
-- KEYS  lock   lock key
-- KEYS  line   the lock's line
-- ARGV  first  how many of each workflow's running and queued steps to leave out
-- ARGV  last   the rank of the last one to name
-- Returns  for each workflow: {fencing token, 1 if its first run has not ended, why it was stopped
--          or "", ms since its last event or -1, how many steps run, how many are queued, the names
--          of the running ones, the names of the queued ones}
--
-- USES  clock state_at seats steps

local found, now_ms = {}, math.floor(now_in_us() / 1000)
local keys = state_at(lock) == "guard" and seats().oldest_first(0, -1) or {lock}
for _, key in ipairs(keys) do
  local owner_token, fencing_token = unpack(redis.call("HMGET", key, "owner_token", "fencing_token"))
  local flow = workflow_of(owner_token)
  if flow then
    local active_ms = redis.call("GET", flow.active)
    local lapsed = #redis.call("ZRANGE", flow.running, "-inf", string.format("%.0f", now_ms), "BYSCORE")
    found[#found + 1] = {
      fencing_token, owner_token == flow.token and 1 or 0, redis.call("GET", flow.stopped) or "",
      active_ms and math.max(0, now_ms - active_ms) or -1,
      redis.call("ZCARD", flow.running) - lapsed, redis.call("ZCARD", flow.queued),
      redis.call("ZRANGE", flow.running, lapsed + first, lapsed + last),
      redis.call("ZRANGE", flow.queued, first, last),
    }
  end
end
return found
