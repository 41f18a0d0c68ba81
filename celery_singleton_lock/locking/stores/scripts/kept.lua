-- Locks that are kept although no run has them: for a retry, for a run that was published, or until
-- a minimum time is over. Only a run of the task id in the lock can take it.

local function is_kept_lock(owner_token, heir)
  return owner_token == "" and (heir or "") == ""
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

-- Whether an entry that is kept under the asking run's task id belongs to another call, which had
-- the same id: see Attempt in stores/base.py. message is the entry's field. It begins with the
-- fencing token of the run that wrote it, because earlier releases pass a lock on with that field.
local function is_of_other_call(own_message, message, fencing_token)
  local written_by, its_message = string.match(message or "", "^(%d+) (.*)")
  return (own_message or "") ~= "" and own_message ~= "*"
    and written_by == fencing_token and its_message ~= own_message
end
