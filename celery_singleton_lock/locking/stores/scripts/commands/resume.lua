-- End the pause of a lock. If the lock is free, it goes to the next run in line.
--
-- KEYS  lock  lock key
-- KEYS  line  the lock's line
-- Returns  1 ended, 0 the lock was not paused
--
-- USES  entry pause_keys rousing serve
-- CONST SWEPT

if redis.call("DEL", LOCK_PAUSE) == 0 then
  return 0
end
local entry = read_entry(lock)
serve_line(entry.state, entry.heir)
rouse(front(SWEPT))  -- waiting time counts again
return 1
