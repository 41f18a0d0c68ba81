-- Add a run to the record of its call's successes.
--
-- KEYS  record        the record
-- ARGV  own_task_id   task id of the run
-- ARGV  own_worker    worker of the run
-- ARGV  own_pid       pid of the run
-- ARGV  own_since_us  when the run started
-- ARGV  own_fencing   its fencing token; 0 if the run is known only from its stored result
-- ARGV  own_due_us    when its call was due
-- ARGV  lives_ms      ms that the record lives from now on
-- Returns  1 added, 0 the record has that run already
--
-- USES  ttl successes
-- CONST MOST_SUCCESSES

local runs = successes().read_all(record)
for _, run in ipairs(runs) do
  if run.task_id == own_task_id and (own_fencing == "0" or run.since_us == own_since_us) then
    return 0
  end
end
redis.call("HSET", record, "owner_token", "",
  "task_id", own_task_id, "worker", own_worker, "pid", own_pid, "since_us", own_since_us,
  "fencing_token", own_fencing, "due_us", own_due_us)
if runs[1] then
  runs[MOST_SUCCESSES] = nil
  redis.call("HSET", record, "earlier", cjson.encode(runs))
end
return set_ttl(record, lives_ms) or 1
