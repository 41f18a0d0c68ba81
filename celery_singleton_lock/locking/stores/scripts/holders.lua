-- All holders of a lock, the oldest first, for people. Changes nothing.
--
-- KEYS  lock  lock key
-- KEYS  line  the lock's line
-- Returns  for each holder: what shown.lua returns, and then the holder's limit
local only, heir = shown(lock)
if only[1] ~= "guard" then
  only[8] = limit_of(heir)
  return only[1] == "" and {} or {only}
end
local holders = {}
for _, seat in ipairs(redis.call("ZRANGE", by_age, 0, -1)) do
  local holder = shown(seat)
  if holder[1] ~= "" then
    holder[8] = redis.call("ZSCORE", by_limit, seat)
    holders[#holders + 1] = holder
  end
end
return holders
