-- Whether the lock's pause and rates let a step start that has an inner lock in its place. If so,
-- count that start. If it has to wait for a rate, set the next start aside for its workflow, or
-- newer workflows could take every start while that one stays unfinished.
--
-- KEYS  line         the lock's line
-- ARGV  own_token    the step's terms, as an owner token that names its workflow; "" if it has none
-- ARGV  own_fencing  fencing token of the inner lock, by which a second request finds the first
-- ARGV  [is_unused]  1 to take the start back instead, because the step has not used it
-- Returns  nil if the step may start; else JSON, as for a refusal of acquire.lua
--
-- USES  clock paused_by admission starts rate
-- CONST HANDED_OVER_MS LONGEST_ASIDE_MS

local start = own_fencing .. " " .. own_token
if is_unused then
  redis.call("ZREM", line .. ":starts", start)
  return nil
end
local pause = paused_by()
if pause then
  return cjson.encode({pause = pause})
elseif not has_terms(own_token) or redis.call("ZSCORE", line .. ":starts", start) then
  return nil
end
local now = string.format("%.0f", now_in_us())
local at_us, full_rate = starts().opens_at(rate().effective_rates(own_token), 0, tonumber(now))
if at_us then
  local wait_ms = math.ceil((at_us - now) / 1000)
  rate().set_aside(own_token, own_token, math.min(wait_ms, LONGEST_ASIDE_MS) + HANDED_OVER_MS)
  return cjson.encode({rate = full_rate, free_in_ms = wait_ms, now_us = now})
end
redis.call("ZREM", line .. ":starts:heirs", own_token)
rate().count_start(own_token, start, now)
return nil
