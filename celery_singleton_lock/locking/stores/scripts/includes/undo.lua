-- Takes back a grant that its run could not use, because the reply was lost or not confirmed.
--
-- An entry that was kept for the run has the field was_kept: the fencing token of the grant, the ms
-- that were left, and hold_ms. The field may stay when the lock is passed on.
--
-- LAZY

local function note_as_kept(key, fencing_token, left_ms, hold_ms)
  local fields = string.format("%s %.0f %s", fencing_token, left_ms, hold_ms or 0)
  redis.call("HSET", key, "was_kept", fields)
end

-- Give the start back to the rate. Returns the ms for which the entry has to be kept again.
local function grant(entry)
  redis.call("ZREM", line .. ":starts", entry.fencing_token)
  local fields = redis.call("HGET", entry.key, "was_kept") or ""
  local written_by, left_ms, hold_ms = string.match(fields, "^(%d+) (%d+) (%d+)")
  if written_by ~= entry.fencing_token then
    return 0
  end
  redis.call("HSET", entry.key, "hold_ms", hold_ms)
  return math.max(tonumber(left_ms), tonumber(hold_ms))
end
