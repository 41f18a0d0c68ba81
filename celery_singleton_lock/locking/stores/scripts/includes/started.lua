-- The runs of a call with an idempotency key that have started, and were not released since. If a
-- release is lost, this tells a repeat whose result to look for.
--
-- <line>:<digest of the call>:started  string: a JSON list of runs as in successes.lua, newest first
--
-- LAZY
-- CONST MOST_SUCCESSES

-- Returns the key for the call that has this record of successes, its text, and its runs.
local function read(record_key)
  local key = string.gsub(record_key, "}:succeeded:", "}:line:", 1) .. ":started"
  local packed = redis.call("GET", key)
  return key, packed, packed and cjson.decode(packed) or {}
end

-- Add a run, unless its task id is there. Returns the list as it was, or nil if there was none.
local function add(record_key, new, lives_ms)
  local key, packed, runs = read(record_key)
  for _, run in ipairs(runs) do
    if run.task_id == new.task_id then
      return packed
    end
  end
  table.insert(runs, 1, new)
  runs[MOST_SUCCESSES + 1] = nil
  redis.call("SET", key, cjson.encode(runs), "PX", lives_ms)
  return packed or nil
end

-- Remove a task id, and all runs that started before a time in µs.
local function forget(record_key, task_id, before_us)
  local key, _, runs = read(record_key)
  local others = {}
  for _, run in ipairs(runs) do
    if run.task_id ~= task_id and tonumber(run.since_us) >= tonumber(before_us) then
      others[#others + 1] = run
    end
  end
  if runs[1] and not others[1] then
    redis.call("DEL", key)
  elseif #others < #runs then
    -- pcall: when memory is short, a release must not fail, and a run too many does no harm.
    redis.pcall("SET", key, cjson.encode(others), "PX", redis.call("PTTL", key))
  end
end
