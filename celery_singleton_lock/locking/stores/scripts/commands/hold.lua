-- Promise the lock to the owner's next attempt: release.lua will keep it for the same task id.
--
-- KEYS  lock        lock key
-- KEYS  line        the lock's line
-- ARGV  own_token   owner token
-- ARGV  hold_ms     ms that the lock shall be kept after its release; 0 cancels the promise
-- ARGV  [may_lend]  1 if a direct call of its task may have it meanwhile: see lending.lua
-- Returns  1 promised, 0 not ours any more (expired, or another run holds it)
--
-- USES  limit seats lending

local key = token_limit(own_token) > 0 and seats().entry_key(own_token) or lock
if redis.call("HGET", key, "owner_token") ~= own_token then
  return 0
end
redis.call("HSET", key, "hold_ms", hold_ms, "others", 1)
if may_lend and key == lock then
  lending().offer()
end
return 1
