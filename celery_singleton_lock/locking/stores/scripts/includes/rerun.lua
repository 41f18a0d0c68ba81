-- What acquire does for a run under "rerun", where only the newest run of a task counts. A run's
-- generation is the time in µs at which it was published.
--
-- LAZY
-- USES  clock followers
-- NEEDS newest rerun_task asked_generation newest_ms may_expire
-- NEEDS own_task_id own_worker own_pid own_call

local asked_us, generation = now_in_us(), asked_generation
-- If the publisher's clock is ahead, take the time of arrival. Otherwise all later runs would count
-- as older until their time has caught up.
if generation == "0" or tonumber(generation) > asked_us then
  generation = string.format("%.0f", asked_us)
end

local function own_generation()
  return generation
end

-- Whether a recorded generation is newer than this run's. One that is later than now does not
-- count: the server's clock has stepped back since.
local function is_newer(recorded)
  return tonumber(recorded) > tonumber(generation) and tonumber(recorded) <= asked_us
end

local function is_kept_for_task(entry)
  return entry.state == "kept" and entry.follows == rerun_task
end

-- Whether the lock is kept for a follower of this task that is not newer than this run.
local function may_follow(entry)
  return is_kept_for_task(entry) and not is_newer(entry.generation)
end

-- The newer run of the task that has had the lock already, if there is one.
local function superseding()
  local packed = redis.call("HGET", newest, rerun_task)
  local run = packed and cjson.decode(packed)
  return run and is_newer(run.generation) and run
end

-- Have the lock kept for this run after its release, unless a newer run of the task waits for it.
-- Returns whether this run is the newest. If its message may expire, nothing is noted.
local function note_as_follower(entry)
  local by_task = followers().decoded(entry.next)
  local follower = by_task[rerun_task]
  if is_kept_for_task(entry) and is_newer(entry.generation) then
    return false
  elseif follower and is_newer(follower.generation) then
    return false
  elseif not may_expire and redis.call("EXISTS", lock) == 1 then
    by_task[rerun_task] = {
      generation = generation, task_id = own_task_id, worker = own_worker, pid = own_pid,
      call = own_call,
      since_us = follower and follower.since_us or string.format("%.0f", now_in_us()),
    }
    redis.call("HSET", lock, "next", followers().encoded(by_task), "others", 1)
  end
  return true
end

-- Remember that this run has had the lock, so that older runs of the task are refused.
local function note_as_newest(since_us, fencing_token)
  redis.call("HSET", newest, rerun_task, cjson.encode({
    generation = generation, task_id = own_task_id, worker = own_worker, pid = own_pid,
    since_us = since_us, fencing_token = fencing_token,
  }))
  redis.call("PEXPIRE", newest, newest_ms)
end
