-- Have the next equal call send a message again, because this caller has failed to.
--
-- KEYS  lock         the reservation
-- ARGV  own_task_id  task id of its call
-- Returns  nothing

if redis.call("HGET", lock, "task_id") == own_task_id then
  redis.call("HSET", lock, "overdue_ms", redis.call("HGET", lock, "hold_ms"))
end
