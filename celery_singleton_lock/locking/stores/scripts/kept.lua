-- Locks that are kept although no run has them: for a retry, for a run that was published, or until
-- a minimum time is over. Only a run of the task id in the lock can take it.

local function is_kept_lock(owner_token, heir)
  return owner_token == "" and (heir or "") == ""
end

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

-- For a lock that is kept for a run in its queue: {since when in µs, 1 if that run's outcome will
-- be stored, else 0}. For any other lock: {}. UNSTORED in stores/base.py says how a call tells.
local function kept_since(lock, owner_token, heir, hold_ms, call)
  if not is_kept_lock(owner_token, heir) or tonumber(hold_ms or 0) == 0 then
    return {}
  end
  local kept_ms = hold_ms - redis.call("PTTL", lock)
  return {string.format("%.0f", now_in_us() - kept_ms * 1000),
    string.sub(call or "", 1, 1) == "-" and 0 or 1}
end
