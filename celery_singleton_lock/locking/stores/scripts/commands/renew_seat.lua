-- Set the remaining life of a lock's seats back to their ttl if the caller still owns them. Never
-- creates a seat.
--
-- KEYS  lock    lock key
-- KEYS  line    the lock's line
-- ARGV  claims  JSON: a list of [lock key, owner token, ttl in ms]
-- Returns  a digit for each: 1 renewed, 0 not ours any more (expired, or released by an operator)
--
-- USES  clock renewal seats guard

local has_guard, now_ms = seats().has_guard(), now_in_us() / 1000
local by_expiry = seats().indexes()
local answers = renew_each(function(_, owner_token, ms)
  local seat = seats().seat_key(owner_token)
  local its_token, task_id = unpack(redis.call("HMGET", seat, "owner_token", "task_id"))
  if not (has_guard and its_token == owner_token and redis.call("ZSCORE", by_expiry, seat)) then
    return false
  end
  seats().index_expiry(seat, task_id, now_ms, renew(seat, owner_token, ms))
  return true
end)
if string.find(answers, "1", 1, true) then
  guard().settle()
end
return answers
