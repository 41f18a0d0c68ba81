-- Whether a run may be granted the lock or a seat now, if it is free and it is the run's turn.
--
-- Each grant goes through this file: on the fast path, in the rest of acquire, and in a hand-over.
-- So a rule about when runs may start, or how many, belongs here. A run's terms travel in its owner
-- token, which is all that a hand-over knows of them.
--
-- USES  pause ttl

-- For the fast path: whether no rule concerns the run, and none of the further keys exists. It
-- takes one command. In doubt it says no, and wait_before_grant() decides.
local function may_grant_at_once(owner_token, ...)
  return not string.find(owner_token, ".", 1, true)  -- with a dot, it asks for a seat
    and redis.call("EXISTS", LOCK_PAUSE, NAME_PAUSE, ...) == 0
end

-- The ms that the run with this owner token has to wait, or false if it may start now.
local function wait_before_grant(owner_token)
  local pause = find_pause()
  return pause and pause.left_ms
end

-- How many seats the lock has, given a run's limit and the smallest limit of the seated runs.
local function seats_allowed(limit, smallest)
  return math.min(limit, smallest or limit)
end

-- Give an entry to a run for so many ms. role is "owner_token" if the run starts now, and "heir" if
-- it is still to come. Further arguments are fields to set. Returns what set_ttl() returns.
local function grant(key, role, owner_token, ms, ...)
  redis.call("HSET", key, role, owner_token, ...)
  return set_ttl(key, ms)
end
