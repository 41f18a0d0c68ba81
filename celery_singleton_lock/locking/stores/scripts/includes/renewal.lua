-- Give an entry its ttl again. That of a workflow may have longer for the steps that are queued.
-- Only step.lua knows those, so nothing else shortens it.
local function renew(key, owner_token, ms)
  if string.find(owner_token, "flow-", 1, true) then
    ms = string.format("%.0f", math.max(ms, redis.call("PTTL", key)))
  end
  return redis.call("PEXPIRE", key, ms)
end
