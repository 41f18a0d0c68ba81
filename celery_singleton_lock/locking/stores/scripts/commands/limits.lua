-- What people see of a lock's rates and overrides. Changes nothing.
--
-- KEYS  line  the lock's line
-- Returns  JSON. rates: what shown_rates() in rate.lua returns. limit, rate: the overrides that
--          apply, each with its key and left_ms
--
-- USES  overrides rate

local answer = {
  rates = rate().shown_rates(),
  limit = overrides().for_limit(), rate = overrides().for_rate(),
}
for _, override in pairs({answer.limit, answer.rate}) do
  override.left_ms = redis.call("PTTL", override.key)
end
return cjson.encode(answer)
