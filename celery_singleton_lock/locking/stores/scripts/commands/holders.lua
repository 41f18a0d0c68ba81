-- All holders of a lock, the oldest first, for people. Changes nothing.
--
-- KEYS  lock  lock key
-- KEYS  line  the lock's line
-- Returns  for each holder: what shown.lua returns, its limit, its ttl in ms or 0, and 1 if it has
--          stopped renewing the lock
--
-- USES  limit seats shown silent

local holders = {}
local function add(key, holder, limit)
  if holder[1] == "free" then
    return
  end
  local entry = {
    key = key, state = holder[1], fencing_token = holder[6],
    owner_token = redis.call("HGET", key, "owner_token"),
  }
  holder[8] = limit
  holder[9] = ttl_of(entry) or 0
  holder[10] = is_silent(entry) and 1 or 0
  holders[#holders + 1] = holder
end

local only, heir = shown(lock)
if only[1] ~= "guard" then
  add(lock, only, math.max(1, token_limit(heir)))
  return holders
end
for _, seat in ipairs(seats().oldest_first(0, -1)) do
  add(seat, shown(seat), seats().limit_of_seat(seat))
end
return holders
