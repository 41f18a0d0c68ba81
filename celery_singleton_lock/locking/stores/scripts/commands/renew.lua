-- Set the lock's remaining life back to the ttl if the caller still owns it. Never creates
-- a lock.
--
-- KEYS  lock       lock key
-- ARGV  own_token  owner token
-- ARGV  ttl_ms     ttl in ms
-- Returns  1 renewed, 0 not ours any more (expired, or another run holds it)
--
-- USES  replication renewal

if redis.call("HGET", lock, "owner_token") ~= own_token then
  force_replication()  -- if replicas confirm answers, a primary that was cut off must not say no
  return 0
end
-- A PEXPIRE, except that it never shortens the lock of a workflow, which the token identifies.
return renew(lock, own_token, ttl_ms)
