-- What a run learns of an entry that is kept: see state.lua.
--
-- USES  clock

-- Since when an entry is kept for a run in its queue, in µs as text. Nil for any other entry.
local function kept_since(entry)
  if entry.state == "kept" and entry.kept_for ~= "time" then
    local kept_ms = entry.hold_ms - redis.call("PTTL", entry.key)
    return string.format("%.0f", now_in_us() - kept_ms * 1000)
  end
end

-- Whether an entry that is kept under the asking run's task id belongs to another call, which had
-- the same id: see LockRequest in stores/data.py. The field message begins with the fencing token
-- of the run that wrote it, because the field may stay when the lock is passed on.
local function is_of_other_call(entry, own_message)
  local written_by, its_message = string.match(entry.message or "", "^(%d+) (.*)")
  return own_message and own_message ~= "*"
    and written_by == entry.fencing_token and its_message ~= own_message
end
