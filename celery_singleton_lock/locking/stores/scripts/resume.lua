-- End the pause of a lock. If the lock is free, it goes to the next run in line.
--
-- KEYS  lock  lock key
-- KEYS  line  the lock's line
-- Returns  1 ended, 0 the lock was not paused
if redis.call("DEL", line .. ":paused") == 0 then
  return 0
end
serve_line(unpack(redis.call("HMGET", lock, "owner_token", "heir")))
rouse(front(SWEPT))  -- waiting time counts again
return 1
