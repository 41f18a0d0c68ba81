-- The record of a call's successes, for lock_duplicate_window.
--
-- It is a kept entry that names the last run, with two more fields: due_us, when that run's call was
-- due, and earlier, a JSON list of the runs before it. Most calls succeed only once, and without
-- such a long field Redis stores a hash in a fraction of the memory.
--
-- USES  ttl arguments started
-- CONST MOST_SUCCESSES
-- LAZY

-- The runs in a record, the last one first.
local function read_all(key)
  local values = redis.call("HMGET", key,
    "task_id", "worker", "pid", "since_us", "fencing_token", "due_us", "earlier")
  if not values[1] then
    return {}
  end
  local runs = cjson.decode(values[7] or "[]")
  table.insert(runs, 1, {
    task_id = values[1], worker = values[2], pid = values[3], since_us = values[4],
    fencing_token = values[5], due_us = values[6],
  })
  return runs
end

-- Add a run, unless the record has it. Its fencing token is "0" if only its result is known.
local function add(key, new, lives_ms)
  started().forget(key, new.task_id, new.since_us)
  local runs = read_all(key)
  for _, run in ipairs(runs) do
    local may_be_same_run = new.fencing_token == "0" or run.since_us == new.since_us
    if run.task_id == new.task_id and may_be_same_run then
      return
    end
  end
  redis.call("HSET", key, "owner_token", "",
    "task_id", new.task_id, "worker", new.worker, "pid", new.pid, "since_us", new.since_us,
    "fencing_token", new.fencing_token, "due_us", new.due_us)
  note_arguments(key, new.task_id, new.arguments)
  if runs[1] then
    runs[MOST_SUCCESSES] = nil
    redis.call("HSET", key, "earlier", cjson.encode(runs))
  end
  local failure = set_ttl(key, lives_ms)
  if failure then
    error(failure.err, 0)
  end
end

-- The run whose success makes a call a duplicate, or nil: see Window in stores/data.py.
local function covering(key, call_due_us, length_us, covers_older)
  for _, run in ipairs(read_all(key)) do
    local is_near = math.abs(call_due_us - run.due_us) < tonumber(length_us)
    local is_older = tonumber(call_due_us) < tonumber(run.since_us)
    if is_near or (covers_older and is_older) then
      run.due_us = nil
      return run
    end
  end
end
