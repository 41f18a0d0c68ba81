-- For how long a workflow has its lock: see steps.lua.
--
-- USES  seats guard rousing steps
-- CONST ANNOUNCED_MS LONGEST_DOZE_MS

-- Let the entry live for as long as its steps need it, and for at_least_ms. Returns these ms, or
-- nil if the workflow is over. Then the caller has to release the entry.
--
-- Queued steps count as lost only when nothing has happened for patience_ms. Otherwise the last
-- of many steps would be lost while the first ones are still being worked off.
local function prolong(entry, flow, now_ms, at_least_ms, patience_ms)
  local left_ms = math.max(at_least_ms, highest_score(flow.running) - now_ms)
  local queued_ms = highest_score(flow.queued)
  if queued_ms > 0 then
    left_ms = math.max(left_ms, queued_ms - now_ms, patience_ms)
  end
  if left_ms <= 0 then
    redis.call("DEL", flow.running, flow.seen, flow.active, flow.call)
    return nil
  end
  left_ms = math.max(left_ms, 100)  -- see keep.lua
  local text = string.format("%.0f", left_ms)
  for _, key in ipairs({entry.key, flow.running, flow.queued}) do
    redis.call("PEXPIRE", key, text)
  end
  if entry.key ~= lock then
    seats().index(entry.key)
    guard().settle()
  end
  if left_ms < LONGEST_DOZE_MS + ANNOUNCED_MS then
    rouse_watchers()
  end
  return left_ms
end
