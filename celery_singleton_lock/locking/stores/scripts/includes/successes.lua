-- The record of a call's successes, for lock_duplicate_window.
--
-- It is a kept entry that names the last run, with two more fields: due_us, when that run's call was
-- due, and earlier, a JSON list of the runs before it. Most calls succeed only once, and without
-- such a long field Redis stores a hash in a fraction of the memory.
--
-- With an idempotency key, the field started lists runs as JSON, from their grant to their release,
-- and may be the only field. If a release is lost, it tells a repeat whose result to look for.
--
-- USES  ttl arguments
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

local function read_started(key)
  local packed = redis.call("HGET", key, "started") or ""
  return packed, packed ~= "" and cjson.decode(packed) or {}
end

-- Take a task id off the list of started runs, and all runs that started before a time in µs.
local function forget_started(key, task_id, before_us)
  local _, runs = read_started(key)
  local others = {}
  for _, run in ipairs(runs) do
    if run.task_id ~= task_id and tonumber(run.since_us) >= tonumber(before_us) then
      others[#others + 1] = run
    end
  end
  if #others == #runs then
    return
  elseif others[1] or redis.call("HGET", key, "task_id") then
    redis.call("HSET", key, "started", others[1] and cjson.encode(others) or "")
  else
    redis.call("DEL", key)
  end
end

-- Add a run, unless the record has it. Its fencing token is "0" if only its result is known.
local function add(key, new, lives_ms)
  forget_started(key, new.task_id, new.since_us)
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

-- Add a run to those that have started. Returns the earlier ones as JSON, or nil if there are none.
local function note_start(key, new, lives_ms)
  local packed, runs = read_started(key)
  for _, run in ipairs(runs) do
    if run.task_id == new.task_id then
      return packed
    end
  end
  table.insert(runs, 1, new)
  runs[MOST_SUCCESSES + 1] = nil
  redis.call("HSET", key, "started", cjson.encode(runs))
  set_ttl(key, lives_ms)
  return packed ~= "" and packed or nil
end

local function note_release(key, task_id)
  forget_started(key, task_id, 0)
end
