-- Which rates apply to a run, and whether they let it start. starts.lua has the log.
--
-- <line>:starts:heirs  sorted set: the seats that were handed to a run with a rate, by the time in
--                      ms of their expiry. Each has a start set aside, which counts only when the
--                      run takes the seat. So a run that declines, or is dead, uses up none. Also the
--                      workflows that have a step waiting for a start: see commands/admit.lua
--
-- LAZY
-- USES  clock overrides starts
-- CONST HANDED_OVER_MS

local HEIRS = line .. ":starts:heirs"
-- One time for all decisions of a script, so that a period cannot end between two of them.
local now_us = now_in_us()

-- The rates that apply to a run which has these, now that an operator may have set others.
local function in_force(own)
  local override = overrides().for_rate()
  if not override then
    return own
  end
  return (override.is_ceiling and own ~= "" and own .. "/" or "") .. override.value
end

-- The rates that apply to the run with this owner token, and its own. "" stands for none.
local function effective_rates(owner_token)
  local own = string.match(owner_token, "/(.*)") or ""
  return in_force(own), own
end

-- For how many runs a start is set aside before this one. If it is one of them, for none.
local function heirs_before(owner_token)
  if redis.call("EXISTS", HEIRS) == 0
    or redis.call("ZSCORE", HEIRS, line .. ":seat:" .. owner_token) then
    return 0
  end
  starts().trim(HEIRS, now_us / 1000)
  return redis.call("ZCARD", HEIRS)
end

-- The ms until this run may start, and so many other runs with it; nil if they may now. Also
-- returns the rate that they wait for, and the time in µs at which it allows them, if that is sure.
local function wait_ms(owner_token, others)
  local rates = effective_rates(owner_token)
  if rates == "" then
    return nil
  end
  local at_us, full_rate = starts().opens_at(rates, 0, now_us)
  if at_us then
    return math.ceil((at_us - now_us) / 1000), full_rate, at_us
  end
  local ahead = heirs_before(owner_token) + (others or 0)
  if ahead > 0 then
    at_us, full_rate = starts().opens_at(rates, ahead, now_us)
  end
  -- If an heir does not come, its start is free again when its seat expires.
  return at_us and math.min(math.ceil((at_us - now_us) / 1000), HANDED_OVER_MS), full_rate
end

local function set_aside(seat, heir, left_ms)
  if effective_rates(heir) ~= "" then
    redis.call("ZADD", HEIRS, string.format("%.0f", now_us / 1000 + left_ms), seat)
    local lives_ms = math.max(left_ms, HANDED_OVER_MS, redis.call("PTTL", HEIRS))
    redis.call("PEXPIRE", HEIRS, string.format("%.0f", lives_ms))
  end
end

local function count_start(owner_token, fencing_token, now)
  local applied, own = effective_rates(owner_token)
  if applied ~= "" then
    starts().count(own, applied, fencing_token, now)
  end
end
