-- USES  pause

-- Who has paused the lock: worker, pid, since_us and left_ms. Nil if it is not paused.
local function paused_by()
  local pause = find_pause()
  if pause then
    local operator = cjson.decode(redis.call("GET", pause.key))
    operator.left_ms = pause.left_ms
    return operator
  end
end
