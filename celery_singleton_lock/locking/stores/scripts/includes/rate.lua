-- The log of a lock's starts. An owner token that ends in "/100/60000" may start only if fewer than
-- 100 runs have started in the last 60,000 ms. Further pairs of numbers are further rates.
--
-- <line>:starts        sorted set: the fencing token of each start, by its time in µs
-- <line>:starts:rates  string: the rates of the runs with the longest period, which says for how
--                      long starts are remembered. Expires one period after the last such run
-- <line>:starts:heirs  sorted set: the seats that were handed to a run with a rate, by the time in
--                      ms of their expiry. Each has a start set aside, which counts only when the
--                      run takes the seat. So a run that declines, or is dead, uses up none
--
-- LAZY
-- USES  clock overrides
-- CONST HANDED_OVER_MS MOST_STARTS SWEPT

local STARTS = line .. ":starts"
local RATES, HEIRS = STARTS .. ":rates", STARTS .. ":heirs"
-- One time for all decisions of a script, so that a period cannot end between two of them.
local now_us = now_in_us()

-- Add the rates in a text to a list. Returns the list, and the longest period of the text in ms.
local function parsed(text, rates)
  local longest_ms = 0
  for starts, period_ms in string.gmatch(text, "(%d+)/(%d+)") do
    rates[#rates + 1] = {starts = tonumber(starts), period_ms = tonumber(period_ms)}
    longest_ms = math.max(longest_ms, tonumber(period_ms))
  end
  return rates, longest_ms
end

local function own_text(owner_token)
  local slash = string.find(owner_token, "/", 1, true)
  return slash and string.sub(owner_token, slash + 1) or ""
end

-- The rates that apply to a run which has the rates in this text. override is the operator's.
local function in_force(text, override)
  local rates = (not override or override.is_ceiling) and parsed(text, {}) or {}
  return override and parsed(override.value, rates) or rates
end

local function rates_of(owner_token)
  return in_force(own_text(owner_token), overrides().for_rate())
end

-- When these rates allow a start, in µs, if so many other runs start first; and the rate that is
-- the last to allow it. Nil if they allow it now.
local function opens_at(rates, ahead)
  local last_us, last = now_us, nil
  for _, each in ipairs(rates) do
    local rank = string.format("%d", ahead - each.starts)
    local start_us = ahead >= each.starts and now_us
      or redis.call("ZRANGE", STARTS, rank, rank, "WITHSCORES")[2]
    if start_us and start_us + each.period_ms * 1000 > last_us then
      last_us, last = start_us + each.period_ms * 1000, each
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

-- For how many runs a start is set aside before this one. If it is one of them, for none.
local function heirs_before(owner_token)
  if redis.call("EXISTS", HEIRS) == 0
    or redis.call("ZSCORE", HEIRS, line .. ":seat:" .. owner_token) then
    return 0
  end
  trim(HEIRS, now_us / 1000)
  return redis.call("ZCARD", HEIRS)
end

-- The ms until this run may start, and so many other runs with it; nil if they may now. Also
-- returns the rate that they wait for, and the time in µs at which it allows them, if that is sure.
local function wait_ms(owner_token, others)
  local rates = rates_of(owner_token)
  local at_us, rate = opens_at(rates, 0)
  if at_us then
    return math.ceil((at_us - now_us) / 1000), rate, at_us
  end
  local ahead = rates[1] and heirs_before(owner_token) + (others or 0) or 0
  if ahead > 0 then
    at_us, rate = opens_at(rates, ahead)
  end
  -- If an heir does not come, its start is free again when its seat expires.
  return at_us and math.min(math.ceil((at_us - now_us) / 1000), HANDED_OVER_MS), rate
end

local function set_aside(seat, heir, left_ms)
  if rates_of(heir)[1] then
    redis.call("ZADD", HEIRS, string.format("%.0f", now_us / 1000 + left_ms), seat)
    redis.call("PEXPIRE", HEIRS, HANDED_OVER_MS)
  end
end

-- Log the start of a run, to which these rates apply. start_us is text.
local function count_start(owner_token, rates, fencing_token, start_us)
  -- A task with a longer period may share the lock, and an override may end. Their runs must still
  -- find the starts of their own period.
  local text = own_text(owner_token)
  local _, own_ms = parsed(text, {})
  local _, known_ms = parsed(redis.call("GET", RATES) or "", {})
  if own_ms > 0 and own_ms >= known_ms then
    redis.call("SET", RATES, text, "PX", string.format("%.0f", own_ms))
  end
  local applied_ms = 0
  for _, each in ipairs(rates) do
    applied_ms = math.max(applied_ms, each.period_ms)
  end
  local kept_ms = math.max(applied_ms, own_ms, known_ms)
  trim(STARTS, now_us - kept_ms * 1000)
  if kept_ms > applied_ms and redis.call("ZCARD", STARTS) >= MOST_STARTS then
    redis.call("ZREM", STARTS, redis.call("ZRANGE", STARTS, "0", "0")[1])  -- no rate needs it
  end
  redis.call("ZADD", STARTS, start_us, fencing_token)
  redis.call("PEXPIRE", STARTS, string.format("%.0f", kept_ms + 2))  -- 2: see keep.lua
end

-- For people: the rates that apply, each with how many starts it has used, and wait_ms.
local function shown_rates()
  local rates = in_force(redis.call("GET", RATES) or "", overrides().for_rate())
  for _, each in ipairs(rates) do
    each.wait_ms = math.ceil(((opens_at({each}, 0) or now_us) - now_us) / 1000)
    -- Bisect, because our Redis user may not send ZCOUNT.
    local used, most = 0, redis.call("ZCARD", STARTS)
    while used < most do
      local starts = math.ceil((used + most) / 2)
      if opens_at({{starts = starts, period_ms = each.period_ms}}, 0) then
        used = starts
      else
        most = starts - 1
      end
    end
    each.used = used
  end
  return rates
end
