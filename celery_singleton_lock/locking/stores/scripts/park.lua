-- Have the runs that one process holds back for a lock wait in its line, or leave it.
--
-- KEYS  lock               lock key
-- KEYS  line               the lock's line
-- KEYS  calls              list in which the process is told which of its runs has got the lock
-- ARGV  party              name of the process, the same in each of its calls
-- ARGV  own_worker         worker of the process
-- ARGV  own_pid            pid of the process
-- ARGV  packed_runs        JSON: the first of the runs, in order, each with number, owner_token,
--                          task_id and call; "" to leave the line
-- ARGV  is_one_on_its_way  1 if another run of the process is about to take the lock, so it must
--                          not be handed to these runs now
-- ARGV  place_ms           ms that the runs keep their place
-- ARGV  waiting            how many runs wait in the process, including those not in packed_runs
-- Returns  the lock key if an operator has paused the lock, else 1; see also park_dozing.lua
local owner_token, heir, others = unpack(redis.call("HMGET", lock, "owner_token", "heir", "others"))
if not own_place then
  if redis.call("ZREM", line, party) == 1 then
    wake_watchers_if_needed(owner_token)
  end
  redis.call("DEL", line .. ":" .. party)
  if owner_token == GUARD then
    seats().settle()  -- these runs may have kept the runs behind them from free seats
  end
  return 1
end
if enqueue_process(line, party, own_place, "PX", place_ms) then  -- it may have left the front
  wake_watchers_if_needed(owner_token)
end
if is_kept_lock(owner_token, heir) then
  announce_expiry(lock)
elseif (owner_token or "") == "" or owner_token == GUARD then
  if is_one_on_its_way == "0" then
    serve_line(owner_token, heir)
  end
elseif (others or "") == "" then
  redis.call("HSET", lock, "others", 1)
end
return pause_of(line) and lock or 1
