-- The pause that keeps runs from the lock: who has set it, and the ms that are left. Nil if there is
-- none. A pause of the digest "*" holds for all locks of that name in the bucket. Of two pauses, the
-- one that ends later counts.
local function pause_of(line)
  local of_lock, of_name = line .. ":paused", string.match(line, "^.*:") .. "*:paused"
  if redis.call("EXISTS", of_lock, of_name) == 0 then
    return nil
  end
  local lock_ms, name_ms = redis.call("PTTL", of_lock), redis.call("PTTL", of_name)
  local packed = redis.call("GET", lock_ms > name_ms and of_lock or of_name)
  return cjson.decode(packed), math.max(lock_ms, name_ms)
end
