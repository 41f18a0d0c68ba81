-- The steps of a workflow, which has its lock until all of them have ended: see stores/workflows.py.
--
-- A workflow is named after the owner token of its first run. When that run ends, the lock's owner
-- token gets a "+", so that a late renewal of the run cannot shorten the lock.
--
-- <line>:flow:<token>:running  sorted set: the executions of steps, by the time in ms at which
--                              their lease ends
-- <line>:flow:<token>:queued   sorted set: the steps that are to come, by the time in ms at which
--                              they count as lost
-- <line>:flow:<token>:seen     sorted set: the steps that have started, by that time in ms. Half a
--                              ms more says that the step has ended for good
-- <line>:flow:<token>:active   string: the time in ms of the workflow's last event
-- <line>:flow:<token>:call     string: "<generation> <task name>", if a newer call may interrupt it
-- <line>:flow:<token>:stopped  string: what its steps are answered from now on: "interrupted" by a
--                              newer call, or "lost" because an operator has released the lock
-- <line>:flow:last             string: the fencing token of the lock's newest workflow
--
-- CONST REMEMBERED_MS

-- The keys of the workflow that has this owner token, or nil if it is that of no workflow.
local function workflow_keys(owner_token)
  if not string.find(owner_token or "", "flow-", 1, true) then
    return nil
  end
  local token = string.gsub(owner_token, "%+$", "")
  local name = line .. ":flow:" .. token
  return {
    token = token, running = name .. ":running", queued = name .. ":queued", seen = name .. ":seen",
    active = name .. ":active", call = name .. ":call", stopped = name .. ":stopped",
  }
end

-- The highest score of a sorted set, or 0.
local function highest_score(key)
  return tonumber(redis.call("ZRANGE", key, "-1", "-1", "WITHSCORES")[2] or 0)
end

-- Let no further step start. A step that is due in a week has to find this, too.
local function stop(flow, why, now_ms)
  local left_ms = math.max(0, highest_score(flow.queued) - now_ms)
  redis.call("DEL", flow.queued, flow.seen)  -- first: see move_up in line.lua
  redis.call("SET", flow.stopped, why, "PX", string.format("%.0f", left_ms + REMEMBERED_MS))
end
