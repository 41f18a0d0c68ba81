-- Under "debounce": remember the newest delayed call of a task, or ask whether a call gives way to
-- it. DelayedCall in stores/base.py has the rules.
--
-- KEYS  burst           hash. generation, due_ms, task_id, worker, pid: of the newest call that a
--                       worker has received. due_ms is "" if that call was revoked. passed: the
--                       generation of the last call that did not give way. until_ms: when the calls
--                       that have given way since then must be made up for, or ""
-- ARGV  event           what has become of the call: "received", "revoked" or "due"
-- ARGV  own_generation  when the call was published, in µs
-- ARGV  own_task_id     task id of the call
-- ARGV  own_worker      worker that has the call
-- ARGV  own_pid         pid of the asking process
-- ARGV  due_in_ms       ms until the call is due
-- ARGV  soon_ms         ms within which a newer call has to be due, for this one to give way
-- ARGV  longest_ms      ms for which calls may give way, if this one is the first to do so
-- Returns  for "due": {task id, worker, pid, generation} of the call to give way to; else nil
local generation, due_ms, task_id, worker, pid, passed, until_ms = unpack(redis.call("HMGET", burst,
  "generation", "due_ms", "task_id", "worker", "pid", "passed", "until_ms"))
local now_ms, own, newest = math.floor(now_in_us() / 1000), tonumber(own_generation),
  tonumber(generation or 0)

if event == "received" and own > newest then
  redis.call("HSET", burst, "generation", own_generation, "due_ms", now_ms + due_in_ms,
    "task_id", own_task_id, "worker", own_worker, "pid", own_pid)
  redis.call("PEXPIRE", burst, due_in_ms + NEWEST_LIVES_MS)
elseif event == "revoked" and own == newest then
  redis.call("HSET", burst, "due_ms", "", "until_ms", "")
elseif event == "due" and generation and own_generation ~= passed then
  local starts_ms = math.max(now_ms, tonumber(due_ms) or math.huge)
  local gives_way = own < newest and starts_ms <= now_ms + soon_ms
  if own > tonumber(passed or 0) then  -- else a newer call does its work already
    until_ms = tonumber(until_ms or "") or now_ms + longest_ms
    gives_way = gives_way and starts_ms <= until_ms
    if gives_way then
      redis.call("HSET", burst, "until_ms", until_ms)
    else
      redis.call("HSET", burst, "passed", own_generation, "until_ms", "")
    end
  end
  return gives_way and {task_id, worker, pid, generation} or nil
end
return nil
