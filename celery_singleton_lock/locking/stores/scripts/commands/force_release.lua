-- Release a lock or one seat for an operator, if the holder that the operator saw still has it.
--
-- KEYS  lock                 lock key
-- KEYS  line                 the lock's line
-- ARGV  their_task_id        task id of the holder
-- ARGV  their_since_us       since when the holder has it, in µs
-- ARGV  their_fencing_token  fencing token of the holder
-- Returns  1 released, 0 the lock has another holder by now, or is free
--
-- USES  clock state_at entry seats pass_on steps

local keys = {lock}
if state_at(lock) == "guard" then
  keys = seats().oldest_first(their_since_us, their_since_us, "BYSCORE")
end
for _, key in ipairs(keys) do
  local entry = read_entry(key)
  if entry.task_id == their_task_id and entry.since_us == their_since_us
      and entry.fencing_token == their_fencing_token then
    local flow = workflow_keys(entry.owner_token)
    pass_on(entry)
    if flow then  -- or its next step would take the lock back
      redis.call("DEL", flow.running, flow.active, flow.call)
      stop(flow, "lost", now_in_us() / 1000)
    end
    return 1
  end
end
return 0
