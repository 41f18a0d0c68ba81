-- A lock's line: the runs that wait for it.
--
-- A run waits in one of two ways. It is awake, so the lock can be handed to it. Or it is in its
-- queue, and asks again when it is delivered.
--
-- <line>                      sorted set: the owner tokens of the runs that are awake, by the
--                             number of their place, which is the time in µs at which the run
--                             came, less its head start
-- <line>:queue                sorted set: the same for the runs that are in their queue
-- <line>:served               string: how many runs got the lock while another run was in its
--                             queue. It outlives the line, because a run in a busy queue asks late
-- <line>:<owner token>        string: a place, in JSON. task_id, worker, pid, call: of the run.
--                             due_ms: when the run asks again, 0 if it is awake. served: what
--                             <line>:served was when the run came. dozes: set while its process
--                             dozes, to 2 if its first run has a limit or a rate; see dozing.lua.
--                             reserved_us: see newest_call.lua. Expires when the place lapses
-- <line>:<owner token>:wake   list: gets the owner token and the lock key when the lock is handed
--                             to the run; see also expiry.lua and rousing.lua
-- <line>:roll-call            string: exists during a roll call; see rousing.lua
--
-- A worker's main process that has parked runs for the lock has one place for all of them, under
-- its own name in place of an owner token. The place has these further fields:
--
-- runs     the first of the runs, each with number, owner_token, task_id and call
-- last     the last of them, unless that is in runs
-- waiting  how many runs wait there
-- calls    the list in which the process learns which run the lock was handed to
--
-- USES  clock limit admission seats
-- CONST HANDED_OVER_MS LINE_LIVES_MS SERVED_LIVES_MS MOST_PASSES MOST_PASSES_IN_ALL SWEPT
-- CONST HEAD_START_US

local QUEUE = line .. ":queue"

-- The µs by which a run's priority moves it ahead in line, or back if they are negative.
local function head_start(owner_token)
  return (string.match(owner_token, "%^(-?%d+)") or 0) * HEAD_START_US
end

local function served_so_far()
  return tonumber(redis.call("GET", line .. ":served") or 0)
end

local function read_place(owner_token)
  local packed = redis.call("GET", line .. ":" .. owner_token)
  return packed and cjson.decode(packed)
end

-- Remove the lapsed places among <count> places from <rank> on, and return whether there were any.
-- A place just expires, and a fleet that dies leaves many behind. So each script removes only some
-- of them, and none has to walk a long line.
local function sweep(members, rank, count)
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
-- too many lapsed places lie before it. The next scripts will find it then.
local function first_alive(members)
  for _ = 1, 4 do
    local owner_token, number = unpack(redis.call("ZRANGE", members, "0", "0", "WITHSCORES"))
    local place = owner_token and read_place(owner_token)
    if place then
      local run = place.runs and place.runs[1] or place
      place.name, place.number = owner_token, tonumber(number)
      place.owner_token = run.owner_token or owner_token
      place.task_id, place.call = run.task_id, run.call
      return place
    elseif not owner_token then
      return nil
    end
    sweep(members, 0, SWEPT)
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
-- If there are seats and starts for both runs, the other run may take its own all the same.
local function next_in_line(own_number, own_served, own_limit)
  local place = first_alive(line)
  local first, served_then = place and place.number, place and place.served
  if own_number and not (first and first < own_number) then
    place, first, served_then = nil, own_number, own_served
  end
  first = first or math.huge
  local absent = first_alive(QUEUE)
  if not absent then
    return place, false
  end
  local served = served_so_far()
  local is_due = first == math.huge and absent.due_ms <= now_in_us() / 1000
  local passes = served - absent.served
  local has_seen_enough = passes >= MOST_PASSES
    and not (served_then and served - served_then >= MOST_PASSES)
  local is_passed_no_more = passes >= MOST_PASSES_IN_ALL
  if first <= absent.number or not (is_due or has_seen_enough or is_passed_no_more) then
    return place, true
  end
  local limit = place and token_limit(place.owner_token) or own_limit or 0
  limit = math.min(limit, token_limit(absent.owner_token))
  if limit > 0 and seats().has_room(limit, 2) and not wait_for_rate(absent.owner_token, 1) then
    return place, true
  end
  return absent, true
end

local function count_served()
  redis.call("INCR", line .. ":served")
  redis.call("PEXPIRE", line .. ":served", SERVED_LIVES_MS)
end

-- The owner token and the place at that number. An earlier delivery of the same run has the same
-- number, but another owner token.
local function owner_at(number)
  for _, members in ipairs({line, QUEUE}) do
    for _, owner_token in ipairs(redis.call("ZRANGE", members, number, number, "BYSCORE")) do
      local place = read_place(owner_token)
      if place then
        place.task_id = place.runs and place.runs[1].task_id or place.task_id
        return owner_token, place
      end
    end
  end
end

local function leave_line(owner_token)
  redis.call("ZREM", line, owner_token)
  redis.call("ZREM", QUEUE, owner_token)
  redis.call("DEL", line .. ":" .. owner_token)
end

-- Store the place of a process. Returns whether it has another number than before.
local function enqueue_process(name, place, ...)
  redis.call("SET", line .. ":" .. name, cjson.encode(place), ...)
  local changed = redis.call("ZADD", line, "CH", place.runs[1].number, name)
  redis.call("PEXPIRE", line, LINE_LIVES_MS)
  return changed == 1
end

-- Take the first run of a place out of the line. If its process has parked more, the next moves up.
local function move_up(place)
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
    enqueue_process(place.name, place, "KEEPTTL")
  else
    redis.call("DEL", line .. ":" .. place.name)
  end
end
