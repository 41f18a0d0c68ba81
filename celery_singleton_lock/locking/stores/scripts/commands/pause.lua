-- Prevent runs from taking a lock for some time.
--
-- KEYS  lock               lock key
-- KEYS  line               the lock's line
-- ARGV  own_worker         who pauses the lock, and why, for people
-- ARGV  own_pid            pid of the process that asks for the pause
-- ARGV  pause_ms           ms that the pause lasts
-- ARGV  [may_not_shorten]  1 to leave the lock's pause alone if that ends later
-- Returns  1
--
-- USES  clock pause_keys rousing
-- CONST SWEPT

if may_not_shorten and redis.call("PTTL", LOCK_PAUSE) >= tonumber(pause_ms) then
  return 1
end
redis.call("SET", LOCK_PAUSE, cjson.encode({
  worker = own_worker, pid = own_pid, since_us = string.format("%.0f", now_in_us()),
}), "PX", pause_ms)
rouse(front(SWEPT))  -- processes have to know, because a pause is no waiting time
return 1
