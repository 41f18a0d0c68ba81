-- How a lock or a seat comes to be kept after its release: see kept.lua.

-- Keep the lock for so long after its release. Further arguments are fields to set.
--
-- The lock may be gone afterwards: Redis 6.2 deletes a key at once if its last ms ends during
-- PEXPIRE. A later HSET would create the key anew, without an expiry.
local function keep(lock, keep_ms, ...)
  if not tonumber(redis.pcall("HSET", lock, "owner_token", "", ...)) then
    redis.call("PEXPIRE", lock, HANDED_OVER_MS)  -- memory is short: see move_up in line.lua
    redis.call("HSET", lock, "owner_token", "", ...)
  end
  redis.call("PEXPIRE", lock, string.format("%.0f", keep_ms))
end

-- How much of a minimum time is left for a lock that was taken at since_us. If the clock has
-- stepped back since, that is the whole of it.
local function left_of(at_least_ms, since_us)
  local held_ms = (now_in_us() - since_us) / 1000
  return math.min(at_least_ms, math.ceil(at_least_ms - held_ms))
end

-- Keep an entry for so long after its release. may_be_awaited is false if no run can be in line.
-- Further arguments are fields to set.
local function keep_entry(entry, keep_ms, may_be_awaited, ...)
  keep(entry, keep_ms, ...)
  if entry ~= lock and not seats().is_seat(entry) then
    pass_on(entry)  -- it has expired at once: see keep
  elseif entry ~= lock then
    seats().index(entry)
    seats().settle(true)
  elseif may_be_awaited then
    wake_watchers_if_needed()
    announce_expiry(lock)
  end
end
