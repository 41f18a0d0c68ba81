-- Whether a run may be granted the lock or a seat now, if it is free and it is the run's turn.
--
-- A rule about when runs may start, or how many, belongs here: acquire and the hand-over both ask.
-- The fast paths in admission_fast.lua and take_at_once.lua have to leave alone each run that the
-- rule may concern. A run's terms travel in its owner token, which is all that a hand-over knows.
--
-- USES  pause overrides rate
-- CONST NESTED

-- Whether a run has a limit or a rate. If not, no operator can give it one either.
local function has_terms(owner_token)
  return string.find(owner_token, "[./]") ~= nil
end

-- What wait_ms() in rate.lua returns.
local function wait_for_rate(owner_token, others)
  if has_terms(owner_token) then
    return rate().wait_ms(owner_token, others)
  end
end

-- The ms that the run with this owner token has to wait, or nil if it may start now. If it waits
-- for a rate, the further values of wait_for_rate() follow.
local function wait_before_grant(owner_token)
  local pause = find_pause()
  if pause then
    return pause.left_ms
  end
  return wait_for_rate(owner_token)
end

-- How many seats the lock has, given a run's limit and the smallest limit of the seated runs.
local function seats_allowed(limit, smallest)
  if limit == NESTED then  -- the code around it has a seat, and waits for it
    return limit
  end
  local own, override = math.min(limit, smallest or limit), limit > 0 and overrides().for_limit()
  if not override then
    return own
  end
  return math.min(tonumber(override.value), override.is_ceiling and own or math.huge)
end
