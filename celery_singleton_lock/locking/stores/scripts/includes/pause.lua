-- Whether an operator has paused the lock.
--
-- USES  pause_keys

local found_pause  -- nil until it is looked up, which a script does only once

-- The pause, with key and left_ms, or false. Of two pauses, the one that ends later counts.
local function find_pause()
  if found_pause == nil then
    found_pause = false
    if redis.call("EXISTS", LOCK_PAUSE, NAME_PAUSE) > 0 then
      local lock_ms, name_ms = redis.call("PTTL", LOCK_PAUSE), redis.call("PTTL", NAME_PAUSE)
      found_pause = {
        key = lock_ms > name_ms and LOCK_PAUSE or NAME_PAUSE, left_ms = math.max(lock_ms, name_ms),
      }
    end
  end
  return found_pause
end
