-- What people see of a lock. Changes nothing.
--
-- KEYS  lock  lock key
-- KEYS  line  the lock's line
-- ARGV  most  how many places to look at. Each further place counts as one waiting run, although a
--             process that has parked many runs has only one place
-- Returns  what shown.lua returns of the oldest holder; how many runs wait; and what paused_by()
--          returns, as JSON, or ""; and 1 if it has recent starts, or an override of its own
--
-- USES  paused_by seats shown

local answer = shown(lock)
if answer[1] == "guard" then
  answer[1] = "free"
  local rank, seat = 0, nil
  repeat
    seat = seats().oldest_first(rank, rank)[1]
    answer, rank = seat and shown(seat) or answer, rank + 1
  until not seat or answer[1] ~= "free"
end

local waiting, places = redis.call("ZCARD", line .. ":queue"), {}
for i, name in ipairs(redis.call("ZRANGE", line, 0, most - 1)) do
  places[i] = line .. ":" .. name
end
if #places > 0 then
  for _, packed in ipairs(redis.call("MGET", unpack(places))) do
    -- The JSON may be long, so it is searched and not decoded. A value cannot contain this text,
    -- because its quotation marks would be escaped.
    local count = packed and string.match(packed, '"waiting":(%d+)') or 1
    waiting = waiting + (packed and tonumber(count) or 0)
  end
end
if #places == tonumber(most) then
  waiting = waiting + redis.call("ZCARD", line) - most
end

answer[8] = waiting
local pause = paused_by()
answer[9] = pause and cjson.encode(pause) or ""
answer[10] = math.min(1, redis.call("EXISTS", line .. ":starts", line .. ":limit", line .. ":rate"))
return answer
