-- The part of admission.lua that a free lock needs. It is a file of its own because Redis defines
-- each function at each call, so every run would pay for rules that do not concern it.
--
-- USES  pause_keys ttl

-- Whether no rule concerns the run, and none of the further keys exists. It takes one command. In
-- doubt it says no, and wait_before_grant() decides.
local function may_grant_at_once(owner_token, ...)
  return not string.find(owner_token, ".", 1, true)  -- with a dot, it asks for a seat
    and not string.find(owner_token, "/", 1, true)  -- with a slash, it has a rate
    and redis.call("EXISTS", LOCK_PAUSE, NAME_PAUSE, ...) == 0
end

-- Give an entry to a run for so many ms. role is "owner_token" if the run starts now, and "heir" if
-- it is still to come. Further arguments are fields to set. Returns what set_ttl() returns.
local function grant(key, role, owner_token, ms, ...)
  redis.call("HSET", key, role, owner_token, ...)
  return set_ttl(key, ms)
end
