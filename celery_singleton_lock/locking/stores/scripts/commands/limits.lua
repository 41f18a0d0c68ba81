-- What people see of a lock's rates and overrides. Changes nothing.
--
-- KEYS  line  the lock's line
-- Returns  JSON. rates: for each rate that applies, its text, how many starts it has used, and
--          wait_ms. limit, rate: the overrides that apply, each with its key and left_ms
--
-- USES  clock overrides starts rate

local now_us = now_in_us()

-- How many runs have started within this period. Bisects, as our Redis user may not send ZCOUNT.
local function started_within(period_ms)
  local least, most = 0, redis.call("ZCARD", line .. ":starts")
  while least < most do
    local middle = math.ceil((least + most) / 2)
    if starts().opens_at(string.format("%d/%s", middle, period_ms), 0, now_us) then
      least = middle
    else
      most = middle - 1
    end
  end
  return least
end

local answer = {rates = {}, limit = overrides().for_limit(), rate = overrides().for_rate()}
local rates = rate().in_force(redis.call("GET", line .. ":starts:rates") or "")
for text, period_ms in string.gmatch(rates, "(%d+/(%d+))") do
  local wait_ms = math.ceil(((starts().opens_at(text, 0, now_us) or now_us) - now_us) / 1000)
  table.insert(answer.rates, {text = text, used = started_within(period_ms), wait_ms = wait_ms})
end
for _, override in pairs({answer.limit, answer.rate}) do
  override.left_ms = redis.call("PTTL", override.key)
end
return cjson.encode(answer)
