-- Release a lock or one seat for an operator, if the holder that the operator saw still has it.
--
-- KEYS  lock                 lock key
-- KEYS  line                 the lock's line
-- ARGV  their_task_id        task id of the holder
-- ARGV  their_since_us       since when the holder has it, in µs
-- ARGV  their_fencing_token  fencing token of the holder
-- Returns  1 released, 0 the lock has another holder by now, or is free
local entries = {lock}
if redis.call("HGET", lock, "owner_token") == GUARD then
  entries = seats().oldest_first(their_since_us, their_since_us, "BYSCORE")
end
for _, entry in ipairs(entries) do
  local task_id, since_us, fencing_token, packed_next = unpack(
    redis.call("HMGET", entry, "task_id", "since_us", "fencing_token", "next"))
  if task_id == their_task_id and since_us == their_since_us
      and fencing_token == their_fencing_token then
    pass_on(entry, packed_next)
    return 1
  end
end
return 0
