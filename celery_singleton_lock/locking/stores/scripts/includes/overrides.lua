-- The limit and the rate that an operator has set. A script looks them up only once.
--
-- LAZY
-- USES  override_keys

local keys = {override_keys()}
local packed = redis.call("MGET", unpack(keys))

-- The override of the lock, which is at this index of keys; else that of its name; else nil.
local function read(index)
  index = packed[index] and index or index + 1
  local override = packed[index] and cjson.decode(packed[index]) or nil
  if override then
    override.key = keys[index]
  end
  return override
end

local of_limit, of_rate = read(1), read(3)

local function for_limit()
  return of_limit
end

local function for_rate()
  return of_rate
end

-- The ms until the first of the two ends. No script runs then, so a waiting run has to ask.
local function left_ms()
  return math.min(of_limit and redis.call("PTTL", of_limit.key) or math.huge,
    of_rate and redis.call("PTTL", of_rate.key) or math.huge)
end
