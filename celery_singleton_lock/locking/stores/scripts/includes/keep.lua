-- How a lock or a seat comes to be kept after its release: see state.lua.
--
-- USES  clock seats expiry guard pass_on
-- CONST HANDED_OVER_MS

-- How much of a minimum time is left for a lock that was taken at since_us. If the clock has
-- stepped back since, that is the whole of it.
local function min_hold_left(at_least_ms, since_us)
  local held_ms = (now_in_us() - since_us) / 1000
  return math.min(at_least_ms, math.ceil(at_least_ms - held_ms))
end

-- Keep an entry for so long after its release. may_be_awaited is false if no run can be in line.
-- Further arguments are fields to set.
local function keep(entry, keep_ms, may_be_awaited, ...)
  local key = entry.key
  if not tonumber(redis.pcall("HSET", key, "owner_token", "", ...)) then
    redis.call("PEXPIRE", key, HANDED_OVER_MS)  -- memory is short: see move_up in line.lua
    redis.call("HSET", key, "owner_token", "", ...)
  end
  -- The entry may be gone after this: Redis 6.2 deletes a key at once if its last ms ends during
  -- PEXPIRE. A later HSET would create the key anew, without an expiry.
  redis.call("PEXPIRE", key, string.format("%.0f", keep_ms))
  if key ~= lock and not seats().is_seat(key) then
    pass_on(entry)
  elseif key ~= lock then
    seats().index(key)
    guard().settle(true)
  elseif may_be_awaited then
    rouse_watchers_if_needed("kept")
    announce_expiry(lock)
  end
end
