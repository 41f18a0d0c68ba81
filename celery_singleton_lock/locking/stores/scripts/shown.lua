-- What people see of an entry: {state, task id, worker, pid, since in µs, fencing token, ms left}.
-- The state is "" if the entry is free, and "guard" if the lock has seats. Also returns the fields
-- heir, others and rouses.
local function shown(entry)
  local owner_token, heir, task_id, worker, pid, since_us, fencing_token, follows, others, rouses =
    unpack(redis.call("HMGET", entry, "owner_token", "heir", "task_id", "worker", "pid", "since_us",
      "fencing_token", "follows", "others", "rouses"))
  local state = "kept"
  if not owner_token then
    state = ""
  elseif owner_token == GUARD then
    state = "guard"
  elseif owner_token ~= "" then
    state = "held"
  elseif (heir or "") ~= "" then
    state = "handed_over"
  elseif fencing_token == "0" and (follows or "") == "" then
    state = "reserved"
  end
  return {state, task_id or "", worker or "", pid or "0", since_us or "0", fencing_token or "0",
    redis.call("PTTL", entry)}, heir, others, rouses
end
