-- Which run gets a lock after its release. For the scripts that come after line.lua and this one.
--
-- Under "rerun", the newest run that was refused gets the lock next: the follower. Each task that
-- uses the lock can have one.
--
-- <lock>, field next        JSON: task name -> its follower: generation, task_id, worker, pid,
--                           call. since_us: when the first run of the task was refused. All are
--                           strings, because cjson would round the numbers
-- <lock>, field follows     the task name, if the lock is kept for a follower now
-- <lock>, field generation  the generation of that follower
--
-- FOLLOW_UP_MS           see stores/base.py

local function decoded(packed)
  return packed and packed ~= "" and cjson.decode(packed) or {}
end

local function encoded(followers)
  return next(followers) and cjson.encode(followers) or ""
end

local function first_follower(followers)
  local first, first_name
  for name, each in pairs(followers) do
    if not first or tonumber(each.since_us) < tonumber(first.since_us) then
      first, first_name = each, name
    end
  end
  return first_name, first
end

local function keep_for_follower(lock, followers, name)
  local run = followers[name]
  followers[name] = nil
  redis.call("PEXPIRE", lock, FOLLOW_UP_MS)  -- first, as it needs no memory: see move_up
  redis.call("HSET", lock,
    "owner_token", "", "heir", "", "task_id", run.task_id, "worker", run.worker, "pid", run.pid,
    "call", run.call, "since_us", string.format("%.0f", now_in_us()), "fencing_token", "0",
    "hold_ms", FOLLOW_UP_MS, "next", encoded(followers), "follows", name,
    "generation", run.generation, "met", "")
end

-- Pass the lock on to a follower or to the first run in line, whichever has waited for longer. If
-- there is neither, delete the lock. packed_next is the lock's field next. Returns the owner token
-- that the lock was handed to, or nil.
local function free(lock, line, packed_next)
  local place, is_anybody_queued = next_in_line(line)
  local followers = decoded(packed_next)
  local name, run = first_follower(followers)
  if name and not (place and place.number < tonumber(run.since_us)) then
    keep_for_follower(lock, followers, name)
  elseif is_to_have_it(line, place) then
    return hand_over(lock, line, place, is_anybody_queued)
  else
    redis.call("DEL", lock)
  end
  if place then  -- the lock may be left for a run in its queue, which may never come
    rouse_watchers()
  end
end

-- Release an entry: a seat, or the lock key. packed_next is the lock's field next.
local function pass_on(entry, packed_next)
  if entry ~= lock then
    seats().remove(entry)
  end
  if entry ~= lock or limit_of(free(lock, line, packed_next)) > 1 then
    seats().settle(true)
  end
end
