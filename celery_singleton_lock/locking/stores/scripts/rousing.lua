-- How a script gets the attention of processes that doze: see dozing.lua.

-- Send a word and the lock key to a waiting run, or to the process that holds it back.
local function wake(line, place, word)
  local list = place.calls or line .. ":" .. place.owner_token .. ":wake"
  redis.call("LPUSH", list, word .. " " .. lock)
  redis.call("PEXPIRE", list, HANDED_OVER_MS)
end

-- Rouse the processes that doze among the first <count> in line. Each has HANDED_OVER_MS to ask
-- again, or it loses its place. Returns whether there were any.
--
-- A place that has lapsed starts a roll call of many more, because processes often die together.
-- Otherwise the lock would be handed to each dead process in turn.
local function rouse(count)
  local names, keys, is_any, has_lapsed = redis.call("ZRANGE", line, 0, count - 1), {}, false, false
  for i, name in ipairs(names) do
    keys[i] = line .. ":" .. name
  end
  for i, packed in ipairs(keys[1] and redis.call("MGET", unpack(keys)) or keys) do
    if not packed then
      has_lapsed = redis.call("ZREM", line, names[i])
    elseif string.find(packed, '"dozes":', 1, true) then  -- in a value, quotes would be escaped
      local place = cjson.decode(packed)
      place.dozes, is_any = nil, true
      redis.call("PEXPIRE", keys[i], HANDED_OVER_MS)  -- first: see move_up in line.lua
      redis.call("SET", keys[i], cjson.encode(place), "KEEPTTL")
      wake(line, {calls = place.calls, owner_token = names[i]}, "!")
    end
  end
  if has_lapsed and count < SWEPT and rouse(SWEPT) then
    redis.call("SET", line .. ":roll-call", 1, "PX", 2 * HANDED_OVER_MS)
  end
  return is_any
end
