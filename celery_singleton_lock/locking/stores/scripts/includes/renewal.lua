-- USES  replication
-- NEEDS claims

-- Give an entry its ttl again, and return its ms left. That of a workflow may have longer for the
-- steps that are queued. Only step.lua knows those, so nothing else shortens it.
local function renew(key, owner_token, ms)
  if string.find(owner_token, "flow-", 1, true) then
    ms = string.format("%.0f", math.max(ms, redis.call("PTTL", key)))
  end
  redis.call("PEXPIRE", key, ms)
  return ms
end

-- Call renew_one(key, owner token, ms) for each claim. Returns a digit for each of its answers.
local function renew_each(renew_one)
  local answers = {}
  for i, claim in ipairs(cjson.decode(claims)) do
    answers[i] = renew_one(unpack(claim)) and "1" or "0"
  end
  local digits = table.concat(answers)
  if not string.find(digits, "1", 1, true) then
    force_replication()  -- if replicas confirm answers, a primary that was cut off must not say no
  end
  return digits
end
