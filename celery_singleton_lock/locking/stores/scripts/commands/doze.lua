-- Let a run that waits awake doze, if nothing is about to happen to its lock.
--
-- KEYS  lock       lock key
-- KEYS  line       the lock's line
-- ARGV  own_token  owner token
-- ARGV  place_ms   ms that the run retains its place after the doze
-- Returns  what doze() in dozing.lua returns; nil also if the run has no place
--
-- USES  dozing
-- CONST LINE_LIVES_MS

local number = redis.call("ZSCORE", line, own_token)
local packed = number and redis.call("GET", line .. ":" .. own_token)
if not packed then
  return nil
end
redis.call("PEXPIRE", line, LINE_LIVES_MS)  -- first, as it needs no memory: see move_up in line.lua
return doze(own_token, number, cjson.decode(packed))
