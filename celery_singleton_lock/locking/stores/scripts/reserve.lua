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
if not owner_token then
  local place, is_anybody_queued = next_in_line(line)
  if place then
    if is_to_have_it(line, place) then
      hand_over(lock, line, place, is_anybody_queued)
    end
    return refuse(place, place.pid .. string.format(" %.0f 0", place.number), false, false)
  end
  if is_anybody_queued then
    count_served(line)
  end
  since_us, fencing_token = string.format("%.0f", now_in_us()), "0"
end
redis.call("HSET", lock,
  "owner_token", "", "heir", "", "task_id", own_task_id, "worker", own_worker, "pid", own_pid,
  "call", own_call, "since_us", since_us, "fencing_token", fencing_token, "hold_ms", keep_ms)
local expiry = redis.pcall("PEXPIRE", lock, keep_ms)
if expiry ~= 1 then
  redis.call("DEL", lock)  -- scripts are not rolled back: it would be kept for ever
  return expiry
end
return table.concat({"1", own_pid, since_us, fencing_token, "0 1 0 0", #own_task_id, #own_worker,
  own_task_id .. own_worker}, " ")
