-- Both pauses of a lock, whereas other scripts see only the one that ends later. Changes nothing.
--
-- KEYS  line  the lock's line
-- Returns  for the lock's own pause and that of its task, if they exist: what paused_by.lua would
--          return, as JSON
--
-- USES  pause_keys

local answer = {}
for _, key in ipairs({LOCK_PAUSE, NAME_PAUSE}) do
  local stored = redis.call("GET", key)
  if stored then
    local operator = cjson.decode(stored)
    operator.left_ms = redis.call("PTTL", key)
    table.insert(answer, cjson.encode(operator))
  end
end
return answer
