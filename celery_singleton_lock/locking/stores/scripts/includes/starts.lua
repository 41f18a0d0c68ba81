-- The log of a lock's starts. Rates are text, as in an owner token: "100/60000" allows a start only
-- if fewer than 100 runs have started in the last 60,000 ms. Further pairs are further rates.
--
-- <line>:starts        sorted set: the fencing token of each start, by its time in µs
-- <line>:starts:rates  string: the rates of the runs with the longest period, which says for how
--                      long starts are remembered. Expires one period after the last such run
--
-- LAZY
-- CONST MOST_STARTS SWEPT

local STARTS = line .. ":starts"

local function longest_ms(rates)
  local longest = 0
  for period_ms in string.gmatch(rates, "%d+/(%d+)") do
    longest = math.max(longest, tonumber(period_ms))
  end
  return longest
end

-- When these rates allow a start, in µs, if so many other runs start first; and the rate that is
-- the last to allow it. Nil if they allow it now.
local function opens_at(rates, ahead, now_us)
  local last_us, last = now_us, nil
  for most, period_ms in string.gmatch(rates, "(%d+)/(%d+)") do
    local rank = ahead == 0 and "-" .. most or ahead - most
    local start_us = ahead >= tonumber(most) and now_us
      or redis.call("ZRANGE", STARTS, rank, rank, "WITHSCORES")[2]
    if start_us and start_us + period_ms * 1000 > last_us then
      last_us, last = start_us + period_ms * 1000, most .. "/" .. period_ms
    end
  end
  return last and last_us, last
end

-- Remove some of the members up to a score. Our Redis user may not send ZREMRANGEBYSCORE.
local function trim(key, score)
  local old = redis.call("ZRANGE", key, "-inf", string.format("%.0f", score), "BYSCORE",
    "LIMIT", "0", SWEPT)
  if old[1] then
    redis.call("ZREM", key, unpack(old))
  end
end

-- Log the start of a run that has the rates own, and to which the rates applied apply. now is text.
local function count(own, applied, fencing_token, now)
  -- A task with a longer period may share the lock, and an override may end. Their runs must still
  -- find the starts of their own period.
  local known, own_ms = redis.call("GET", STARTS .. ":rates") or own, longest_ms(own)
  local known_ms = known == own and own_ms or longest_ms(known)
  local applied_ms = applied == own and own_ms or longest_ms(applied)
  local kept_ms = math.max(own_ms, known_ms, applied_ms)
  if own_ms > 0 and own_ms >= known_ms then
    redis.call("SET", STARTS .. ":rates", own, "PX", own_ms)
  end
  trim(STARTS, now - kept_ms * 1000)
  if kept_ms > applied_ms and redis.call("ZCARD", STARTS) >= MOST_STARTS then
    redis.call("ZREM", STARTS, redis.call("ZRANGE", STARTS, "0", "0")[1])  -- no rate needs it
  end
  redis.call("ZADD", STARTS, now, fencing_token)
  redis.call("PEXPIRE", STARTS, kept_ms + 2)  -- 2: see keep.lua
end
