-- Keep a free lock for a run that is about to be published, as release.lua does for a retry.
--
-- KEYS  lock         lock key
-- KEYS  line         the lock's line
-- ARGV  own_task_id  task id of the run
-- ARGV  own_worker   host of the publisher
-- ARGV  own_pid      pid of the publisher
-- ARGV  own_call     digest of the run's call, or ""
-- ARGV  keep_ms      ms that the lock shall be kept
-- Returns  words with spaces between them, because a client reads a table more slowly. The holder
--          is the run that has the lock or the reservation now:
--            1    1 if the lock is reserved for the asking run, else 0
--            2-4  the holder's pid, since in µs, and fencing token
--            5    1 if the holder has taken the lock
--            6    1 if the holder is the same call
--            7    1 if the holder's last run has ended, and the lock is kept for a minimum time
--            8    since when the lock is kept for a run in its queue, in µs, or 0
--            9-10 the lengths in bytes of the holder's task id and worker
--            11   the holder's task id, worker and call, joined

-- The fast path refuses a duplicate. It reads fewer fields than read_entry(), as each takes time.
-- USES  replication same_call state kept
local values = redis.call("HMGET", lock, "owner_token", "heir", "task_id", "worker", "pid", "call",
  "since_us", "fencing_token", "hold_ms")
local entry = {
  key = lock, owner_token = values[1], heir = values[2], task_id = values[3], worker = values[4],
  pid = values[5], call = values[6], since_us = values[7], fencing_token = values[8],
  hold_ms = values[9],
}
entry.state, entry.kept_for = entry_state(entry)

local function refuse(holder, since_us, fencing_token)
  force_replication()
  local is_running = entry.state == "held" or entry.state == "guard"
  return table.concat({"0", holder.pid, since_us, fencing_token, is_running and "1" or "0",
    is_same_call(holder.call, own_call) and "1" or "0", entry.kept_for == "time" and "1" or "0",
    kept_since(entry) or "0", #holder.task_id, #holder.worker,
    holder.task_id .. holder.worker .. (holder.call or "")}, " ")
end

local since_us, fencing_token = entry.since_us, entry.fencing_token
if entry.state ~= "free" and not (entry.state == "kept" and entry.task_id == own_task_id) then
  return refuse(entry, since_us, fencing_token)
end

-- USES  clock ttl line hand_over
if entry.state == "free" then
  local place, is_anybody_queued = next_in_line()
  if place then
    if may_hand_over(place) then
      hand_over(place, is_anybody_queued)
      wake_heirs()
    end
    return refuse(place, string.format("%.0f", place.number + head_start(place.owner_token)), "0")
  end
  if is_anybody_queued then
    count_served()
  end
  since_us, fencing_token = string.format("%.0f", now_in_us()), "0"
end
redis.call("HSET", lock,
  "owner_token", "", "heir", "", "task_id", own_task_id, "worker", own_worker, "pid", own_pid,
  "call", own_call, "since_us", since_us, "fencing_token", fencing_token, "hold_ms", keep_ms)
return set_ttl(lock, keep_ms) or table.concat({"1", own_pid, since_us, fencing_token, "0 1 0 0",
  #own_task_id, #own_worker, own_task_id .. own_worker}, " ")
