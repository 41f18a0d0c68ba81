-- Whether the holder of an entry has stopped renewing it, so that its worker may be dead. It still
-- has its lock, but no call is dropped for it.
--
-- The field ttl has the holder's fencing token and its ttl in ms. A holder of 0.6 renews less often,
-- and leaves the field as it finds it, so it never counts as silent.
--
-- CONST SILENT_AFTER_MS

local function is_silent(entry)
  if entry.state ~= "held" then
    return false
  end
  local written_by, ms = string.match(redis.call("HGET", entry.key, "ttl") or "", "^(%d+) (%d+)")
  if written_by ~= entry.fencing_token or redis.call("PTTL", entry.key) >= ms - SILENT_AFTER_MS then
    return false
  end
  -- Nobody renews the lock of a workflow while all its steps are queued: see steps.lua.
  local workflow = string.match(entry.owner_token, "^(.*)%+$")
  return not workflow or redis.call("EXISTS", line .. ":flow:" .. workflow .. ":queued") == 0
end
