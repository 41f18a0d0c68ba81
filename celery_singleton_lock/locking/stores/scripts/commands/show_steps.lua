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
  local flow = workflow_keys(owner_token)
  if flow then
    local active_ms = redis.call("GET", flow.active)
    local running = redis.call("ZRANGE", flow.running, string.format("(%.0f", now_ms), "+inf", "BYSCORE")
    local queued, is_running, shown_running, shown_queued = redis.call("ZCARD", flow.queued), {}, {}, {}
    for rank, execution in ipairs(running) do
      local step = string.match(execution, "^(.*)\t.*\t") or ""  -- see execution_name() in workflows.py
      if not is_running[step] and redis.call("ZSCORE", flow.queued, step) then
        is_running[step], queued = true, queued - 1  -- it is queued only in case it comes again
      end
      if rank > tonumber(first) and rank <= last + 1 then
        shown_running[#shown_running + 1] = execution
      end
    end
    for _, step in ipairs(redis.call("ZRANGE", flow.queued, first, last)) do
      shown_queued[#shown_queued + 1] = not is_running[step] and step or nil
    end
    found[#found + 1] = {
      fencing_token, owner_token == flow.token and 1 or 0, redis.call("GET", flow.stopped) or "",
      active_ms and math.max(0, now_ms - active_ms) or -1,
      #running, queued, shown_running, shown_queued,
    }
  end
end
return found
