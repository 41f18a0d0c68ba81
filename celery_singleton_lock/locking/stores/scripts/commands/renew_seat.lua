-- Set a seat's remaining life back to the ttl if the caller still owns it. Never creates a seat.
--
-- KEYS  lock       lock key
-- KEYS  line       the lock's line
-- ARGV  own_token  owner token
-- ARGV  ttl_ms     ttl in ms
-- Returns  1 renewed, 0 not ours any more (expired, or released by an operator)
--
-- USES  replication renewal seats guard

local seat = seats().entry_key(own_token)
if seat == lock or redis.call("HGET", seat, "owner_token") ~= own_token then
  force_replication()
  return 0
end
renew(seat, own_token, ttl_ms)
seats().index(seat)
guard().settle()
return 1
