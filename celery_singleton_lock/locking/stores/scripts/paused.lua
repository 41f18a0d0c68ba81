-- The pause that keeps runs from the lock: who has set it, and the ms that are left. Nil if there is
-- none. A pause of the digest "*" holds for all locks of that name in the bucket. Of two pauses, the
-- one that ends later counts.
local function pause_of(line)
  local keys = {line .. ":paused", string.match(line, "^.*:") .. "*:paused"}
  local found, longest_ms = nil, -1
  for i, packed in ipairs(redis.call("MGET", unpack(keys))) do
    local left_ms = packed and redis.call("PTTL", keys[i])
    if packed and left_ms >= longest_ms then
      found, longest_ms = cjson.decode(packed), left_ms
    end
  end
  return found, longest_ms
end
