-- Set or end an operator's limit or rate, and hand what is free then to the first runs in line.
--
-- KEYS  lock          lock key
-- KEYS  line          the lock's line
-- ARGV  kind          "limit" or "rate"
-- ARGV  [value]       see override_keys.lua; left out to end the override
-- ARGV  [is_ceiling]  1 if it only lowers what a run allows
-- ARGV  [own_worker]  who sets it, and why, for people
-- ARGV  [lives_ms]    ms that it lasts
-- Returns  1 if there was an override of this kind before, else 0
--
-- USES  clock entry rousing serve
-- CONST SWEPT

local key = line .. ":" .. kind
local was_set = redis.call("DEL", key)
if value then
  redis.call("SET", key, cjson.encode({
    value = value, is_ceiling = is_ceiling and 1 or nil, worker = own_worker,
    since_us = string.format("%.0f", now_in_us()),
  }), "PX", lives_ms)
end
local entry = read_entry(lock)
serve_line(entry.state, entry.heir)
rouse(front(SWEPT))  -- processes have to know when the next run may start
return was_set
