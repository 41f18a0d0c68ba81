-- A lock's line, for the scripts that come after this one.
--
-- A run waits in one of two ways. It is awake, so the lock can be handed to it. Or it is in its
-- queue, and asks again when it is delivered.
--
-- <line>                      sorted set: the owner tokens of the runs that are awake, by the
--                             number of their place, which is the time in µs at which the run came
-- <line>:queue                sorted set: the same for the runs that are in their queue
-- <line>:served               string: how many runs got the lock while another run was in its
--                             queue. It outlives the line, because a run in a busy queue asks late
-- <line>:<owner token>        string: a place, in JSON. task_id, worker, pid, call: of the run.
--                             due_ms: when the run asks again, 0 if it is awake. served: what
--                             <line>:served was when the run came. dozes: 1 while its process dozes;
--                             see dozing.lua. Expires when the place lapses
-- <line>:<owner token>:wake   list: gets the owner token and the lock key when the lock is handed
--                             to the run; see also announce_expiry and rouse
-- <line>:roll-call            string: exists during a roll call; see rousing.lua
-- <line>:paused               string: an operator has paused the lock, in JSON: worker, pid,
--                             since_us
--
-- A worker's main process that holds back runs for the lock has one place for all of them, under
-- its own name in place of an owner token. The place has three more fields:
--
-- runs     the first of the runs, each with number, owner_token, task_id and call
-- waiting  how many runs wait there
-- calls    the list in which the process is told which run the lock was handed to
--
-- MOST_PASSES, MOST_PASSES_IN_ALL, HANDED_OVER_MS, LINE_LIVES_MS, SERVED_LIVES_MS, SWEPT,
-- ANNOUNCED_MS, LONGEST_DOZE_MS, WATCHERS, MOST_WATCHERS: see stores/base.py and stores/redis.py

local function served_so_far(line)
  return tonumber(redis.call("GET", line .. ":served") or 0)
end

local function place_of(line, owner_token)
  local packed = redis.call("GET", line .. ":" .. owner_token)
  return packed and cjson.decode(packed)
end

-- Remove the lapsed places among <count> places from <rank> on, and return whether there were any.
-- A place just expires, and a fleet that dies leaves many behind. So each call removes only some of
-- them, and none has to walk a long line.
local function sweep(line, members, rank, count)
  local owners, places, lapsed = redis.call("ZRANGE", members, rank, rank + count - 1), {}, {}
  for i, owner_token in ipairs(owners) do
    places[i] = line .. ":" .. owner_token
  end
  local living = #places > 0 and redis.call("EXISTS", unpack(places))
  if living == #places or not living then
    return false
  elseif living == 0 then
    lapsed = owners
  else
    for i, place in ipairs(redis.call("MGET", unpack(places))) do
      if not place then
        lapsed[#lapsed + 1] = owners[i]
      end
    end
  end
  redis.call("ZREM", members, unpack(lapsed))
  return true
end

-- The first place that has not lapsed, with its owner token and number. Nil if there is none, or if
-- too many lapsed places lie before it. The next calls will find it then.
local function first_alive(line, members)
  for _ = 1, 4 do
    local owner_token, number = unpack(redis.call("ZRANGE", members, "0", "0", "WITHSCORES"))
    local place = owner_token and place_of(line, owner_token)
    if place then
      local run = place.runs and place.runs[1] or place
      place.name, place.number = owner_token, tonumber(number)
      place.owner_token = run.owner_token or owner_token
      place.task_id, place.call = run.task_id, run.call
      return place
    elseif not owner_token then
      return nil
    end
    sweep(line, members, 0, SWEPT)
  end
end

-- Which run a free lock is for: its place, or nil if the asking run may take the lock, or if no run
-- waits. Also returns whether any run is in its queue. own_number and own_served are those of the
-- asking run, nil if it has no place. own_limit is its limit.
--
-- The lock is for the first run that is awake, the asking run included. There are three exceptions,
-- in which the lock is left free for the first run in its queue, if that came earlier:
--
-- is_due               it is due to ask again, and the other run is new in line
-- has_seen_enough      MOST_PASSES runs have overtaken it, and fewer have overtaken the other run
-- is_passed_no_more    MOST_PASSES_IN_ALL runs have overtaken it
--
-- If there are seats for both runs, only one seat is left free, and the other run may take its own.
local function next_in_line(line, own_number, own_served, own_limit)
  local place = first_alive(line, line)
  local first, served_then = place and place.number, place and place.served
  if own_number and not (first and first < own_number) then
    place, first, served_then = nil, own_number, own_served
  end
  first = first or math.huge
  local absent = first_alive(line, line .. ":queue")
  if not absent then
    return place, false
  end
  local served = served_so_far(line)
  local is_due = first == math.huge and absent.due_ms <= now_in_us() / 1000
  local passes = served - absent.served
  local has_seen_enough = passes >= MOST_PASSES
    and not (served_then and served - served_then >= MOST_PASSES)
  local is_passed_no_more = passes >= MOST_PASSES_IN_ALL
  if first <= absent.number or not (is_due or has_seen_enough or is_passed_no_more) then
    return place, true
  end
  local limit = place and limit_of(place.owner_token) or own_limit or 1
  limit = math.min(limit, limit_of(absent.owner_token))
  if limit > 1 and seats().has_room(limit, 2) then
    return place, true
  end
  return absent, true
end

-- Whether a free lock can be handed to that place now: its run is awake, and the lock is not
-- paused.
local function is_to_have_it(line, place)
  return place and place.due_ms == 0 and not pause_of(line)
end

local function count_served(line)
  redis.call("INCR", line .. ":served")
  redis.call("PEXPIRE", line .. ":served", SERVED_LIVES_MS)
end

-- The owner token and the place at that number. An earlier delivery of the same run has the same
-- number, but another owner token.
local function owner_at(line, number)
  for _, members in ipairs({line, line .. ":queue"}) do
    for _, owner_token in ipairs(redis.call("ZRANGE", members, number, number, "BYSCORE")) do
      local place = place_of(line, owner_token)
      if place then
        place.task_id = place.runs and place.runs[1].task_id or place.task_id
        return owner_token, place
      end
    end
  end
end

local function leave_line(line, owner_token)
  redis.call("ZREM", line, owner_token)
  redis.call("ZREM", line .. ":queue", owner_token)
  redis.call("DEL", line .. ":" .. owner_token)
end

-- Store the place of a process. Returns whether it has another number than before.
local function enqueue_process(line, name, party, ...)
  redis.call("SET", line .. ":" .. name, cjson.encode(party), ...)
  local changed = redis.call("ZADD", line, "CH", party.runs[1].number, name)
  redis.call("PEXPIRE", line, LINE_LIVES_MS)
  return changed == 1
end

-- Take the first run of a place out of the line. If its process holds back more, the next moves up.
local function move_up(line, place)
  -- ZREM comes first. When memory is short, Redis refuses commands that need more of it, but only
  -- until the script has written something. So a command that frees memory lets the others pass.
  redis.call("ZREM", line, place.name)
  if place.runs and #place.runs > 1 then
    table.remove(place.runs, 1)
    place.waiting = place.waiting - 1
    if place.dozes then  -- if the process is dead, its next run must not be handed the lock, too
      place.dozes = nil
      redis.call("PEXPIRE", line .. ":" .. place.name, HANDED_OVER_MS)
    end
    enqueue_process(line, place.name, place, "KEEPTTL")
  else
    redis.call("DEL", line .. ":" .. place.name)
  end
end

-- Give an entry to a waiting run. The run has HANDED_OVER_MS to take it.
local function set_aside_for(entry, line, place, is_anybody_queued)
  move_up(line, place)
  redis.call("HSET", entry,
    "owner_token", "", "heir", place.owner_token,
    "task_id", place.task_id, "worker", place.worker, "pid", place.pid, "call", place.call or "",
    "since_us", string.format("%.0f", now_in_us()), "fencing_token", "0", "hold_ms", "0",
    "met", "")
  redis.call("PEXPIRE", entry, HANDED_OVER_MS)
  if is_anybody_queued then
    count_served(line)
  end
end

-- Give the lock to a waiting run and wake it. Returns the run's owner token.
local function hand_over(lock, line, place, is_anybody_queued)
  set_aside_for(lock, line, place, is_anybody_queued)
  wake(line, place, place.owner_token)
  rouse_watchers()  -- the run may be dead
  return place.owner_token
end

-- After a change of the lock's expiry, or at the front of its line: rouse the watchers, unless the
-- lock outlives a whole doze. owner_token is the lock's field.
local function wake_watchers_if_needed(owner_token)
  if owner_token == GUARD or redis.call("PTTL", lock) < LONGEST_DOZE_MS + ANNOUNCED_MS then
    rouse_watchers()
  end
end

-- No script runs when a kept entry expires. So shortly before, send "+<ms left>" to the first run in
-- line, which asks again on time. An older release takes that for the owner token of a run that has
-- left. Each run hears it once, or a run that asks when it is woken would wake itself for ever.
local function announce_expiry(entry)
  local left_ms = redis.call("PTTL", entry)
  local place = left_ms >= 0 and left_ms <= ANNOUNCED_MS and first_alive(line, line)
  local announced = place and place.name .. " " .. redis.call("HGET", entry, "fencing_token")
  if place and redis.call("HGET", entry, "announced") ~= announced then
    redis.call("HSET", entry, "announced", announced)
    wake(line, place, "+" .. left_ms)
  end
end
