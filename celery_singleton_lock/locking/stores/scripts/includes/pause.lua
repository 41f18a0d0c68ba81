-- Whether an operator has paused the lock.
--
-- <line>:paused  string: who has paused the lock, in JSON: worker, pid, since_us
--
-- A pause of the digest "*" holds for all locks of that name in the bucket. Its key is derived here
-- as wildcard_of() in locking/keys.py does, because each run would pay for sending it.

local LOCK_PAUSE, NAME_PAUSE = line .. ":paused", string.match(line, "^.*:") .. "*:paused"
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
