-- Keep track of whether a replica confirms the locks of one address: see client/one_address.py.
--
-- KEYS  bucket          the first bucket
-- ARGV  replication_id  identifies the primary. A restart and a failover change it
-- ARGV  replica         "gone"; "connected", which always writes, so that a WAIT after it has
--                       something to confirm; or "confirming", once that has succeeded
-- Returns  ms since a process has first found no confirmation, or nil if no replica has ever
--          confirmed a write of this primary
--
-- USES  clock

if replica == "confirming" then
  redis.call("HSET", bucket, "replicated", replication_id, "unconfirmed_us", "")
  return 0
end
local replicated, since_us = unpack(redis.call("HMGET", bucket, "replicated", "unconfirmed_us"))
local now = now_in_us()
since_us = math.min(now, tonumber(since_us) or now)
if replica == "connected" or replicated == replication_id then
  redis.call("HSET", bucket, "unconfirmed_us", string.format("%.0f", since_us))
end
return replicated == replication_id and (now - since_us) / 1000
