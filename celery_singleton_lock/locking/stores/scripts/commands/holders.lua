-- All holders of a lock, the oldest first, for people. Changes nothing.
--
-- KEYS  lock  lock key
-- KEYS  line  the lock's line
-- Returns  for each holder: what shown.lua returns, and then the holder's limit
--
-- USES  limit seats shown

local only, heir = shown(lock)
if only[1] ~= "guard" then
  only[8] = math.max(1, token_limit(heir))
  return only[1] == "free" and {} or {only}
end
local holders = {}
for _, seat in ipairs(seats().oldest_first(0, -1)) do
  local holder = shown(seat)
  if holder[1] ~= "free" then
    holder[8] = seats().limit_of_seat(seat)
    holders[#holders + 1] = holder
  end
end
return holders
