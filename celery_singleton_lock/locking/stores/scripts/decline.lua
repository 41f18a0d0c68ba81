-- Pass on a lock that was handed to a run which will not take it.
--
-- KEYS  lock       lock key
-- KEYS  line       the lock's line
-- ARGV  own_token  owner token of that run
-- Returns  1 passed on, 0 the run has taken the lock meanwhile, or it is another run's
local entry = limit_of(own_token) > 1 and seats().entry_of(own_token) or lock
local owner_token, heir, packed_next = unpack(
  redis.call("HMGET", entry, "owner_token", "heir", "next"))
if owner_token ~= "" or heir ~= own_token then
  return 0
end
pass_on(entry, packed_next)
return 1
