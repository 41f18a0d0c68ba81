-- How a script gets the attention of processes that doze: see dozing.lua.
--
-- CONST HANDED_OVER_MS WATCHERS MOST_WATCHERS SWEPT

-- Send a word and the lock key to a waiting run, or to the process that has parked it.
local function wake(place, word)
  local list = place.calls or line .. ":" .. place.owner_token .. ":wake"
  redis.call("LPUSH", list, word .. " " .. lock)
  redis.call("PEXPIRE", list, HANDED_OVER_MS)
end

-- The names of the first <count> in line, and their places in JSON; false for one that has lapsed.
local function front(count)
  local names, keys = redis.call("ZRANGE", line, "0", count - 1), {}
  for i, name in ipairs(names) do
    keys[i] = line .. ":" .. name
  end
  return names, keys[1] and redis.call("MGET", unpack(keys)) or keys
end

-- The same for the watchers: the first WATCHERS in line. If those are threads of one process, they
-- would die together. Then all are watchers up to the first of another process, if that is near.
-- Also returns whether they still are all of one process.
local function watchers()
  local function first_stranger(places)
    local first
    for i, packed in ipairs(places) do
      local process = packed and string.match(packed, '"pid":[^,}]*')
        .. string.match(packed, '"worker":"[^"]*')
      first = first or process
      if not process or process ~= first then
        return i
      end
    end
  end
  local names, places = front(WATCHERS)
  local is_one_process = names[WATCHERS] and not first_stranger(places)
  local count = is_one_process and first_stranger(select(2, front(MOST_WATCHERS)))
  if count then
    return front(count)
  end
  return names, places, is_one_process
end

-- Rouse the processes that doze at these places. Each has HANDED_OVER_MS to ask again, or it loses
-- its place. Returns whether there were any, and whether a place had lapsed.
local function rouse(names, places)
  local is_any, has_lapsed = false, false
  for i, packed in ipairs(places) do
    if not packed then
      has_lapsed = redis.call("ZREM", line, names[i])
    elseif string.find(packed, '"dozes":', 1, true) then  -- in a value, quotes would be escaped
      local key, place = line .. ":" .. names[i], cjson.decode(packed)
      place.dozes, is_any = nil, true
      redis.call("PEXPIRE", key, HANDED_OVER_MS)  -- first: see move_up in line.lua
      redis.call("SET", key, cjson.encode(place), "KEEPTTL")
      wake({calls = place.calls, owner_token = names[i]}, "!")
    end
  end
  return is_any, has_lapsed
end

-- One process seems dead, and processes often die together. So rouse many, or the lock would be
-- handed to each dead one in turn.
local function probe_waiters()
  if rouse(front(SWEPT)) then
    redis.call("SET", line .. ":roll-call", 1, "PX", 2 * HANDED_OVER_MS)
  end
end

local function rouse_watchers()
  local _, has_lapsed = rouse(watchers())
  if has_lapsed then
    probe_waiters()
  end
end
