-- Whether a run may be granted the lock or a seat now, if it is free and it is the run's turn.
--
-- A rule about when runs may start, or how many, belongs here: acquire and the hand-over both ask.
-- may_grant_at_once() in admission_fast.lua has to say no to each run that the rule may concern. A
-- run's terms travel in its owner token, which is all that a hand-over knows of them.
--
-- USES  pause

-- The ms that the run with this owner token has to wait, or false if it may start now.
local function wait_before_grant(owner_token)
  local pause = find_pause()
  return pause and pause.left_ms
end

-- How many seats the lock has, given a run's limit and the smallest limit of the seated runs.
local function seats_allowed(limit, smallest)
  return math.min(limit, smallest or limit)
end
