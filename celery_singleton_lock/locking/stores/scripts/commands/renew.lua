-- Set the remaining life of locks back to their ttl if the caller still owns them. Never creates a
-- lock.
--
-- KEYS  lock    the first of the locks. The others are in its bucket
-- ARGV  claims  JSON: a list of [lock key, owner token, ttl in ms]
-- Returns  a digit for each: 1 renewed, 0 not ours any more (expired, or another run holds it)
--
-- USES  renewal

return renew_each(function(key, owner_token, ms)
  -- A PEXPIRE, except that it never shortens the lock of a workflow, which the token identifies.
  return redis.call("HGET", key, "owner_token") == owner_token and renew(key, owner_token, ms)
end)
