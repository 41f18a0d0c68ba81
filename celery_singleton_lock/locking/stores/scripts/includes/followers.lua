-- Under "rerun", the newest run that was refused gets the lock next: the follower. Each task that
-- uses the lock can have one. rerun.lua notes it.
--
-- <lock>, field next        JSON: task name -> its follower: generation, task_id, worker, pid,
--                           call. since_us: when the first run of the task was refused. All are
--                           strings, because cjson would round the numbers
-- <lock>, field follows     the task name, if the lock is kept for a follower now
-- <lock>, field generation  the generation of that follower
--
-- LAZY
-- USES  clock
-- CONST FOLLOW_UP_MS

local function decoded(packed)
  return packed ~= "" and cjson.decode(packed) or {}
end

local function encoded(by_task)
  return next(by_task) and cjson.encode(by_task) or ""
end

-- The follower that has waited longest, and the name of its task. packed is the lock's field next.
local function first(packed)
  local found, found_name
  for name, follower in pairs(decoded(packed)) do
    if not found or tonumber(follower.since_us) < tonumber(found.since_us) then
      found, found_name = follower, name
    end
  end
  return found, found_name
end

-- Keep the lock for the follower of the task with that name.
local function keep_for(packed, name)
  local by_task = decoded(packed)
  local run = by_task[name]
  by_task[name] = nil
  redis.call("PEXPIRE", lock, FOLLOW_UP_MS)  -- first: see move_up in line.lua
  redis.call("HSET", lock,
    "owner_token", "", "heir", "", "task_id", run.task_id, "worker", run.worker, "pid", run.pid,
    "call", run.call, "since_us", string.format("%.0f", now_in_us()), "fencing_token", "0",
    "hold_ms", FOLLOW_UP_MS, "next", encoded(by_task), "follows", name,
    "generation", run.generation, "met", "")
end

-- Forget the followers with this task id. Returns whether there were any.
local function forget(packed, task_id)
  local by_task, is_found = decoded(packed), false
  for name, follower in pairs(by_task) do
    if follower.task_id == task_id then
      by_task[name], is_found = nil, true
      redis.call("HSET", lock, "next", encoded(by_task))
    end
  end
  return is_found
end
