-- Record this release's protocol in a bucket, unless a newer release has recorded a higher one.
--
-- KEYS  bucket        the bucket
-- ARGV  own_protocol  this release's protocol, a number; see PROTOCOL in stores/redis/checks.py
-- Returns  the protocol that the bucket has now
local theirs = tonumber(redis.call("HGET", bucket, "protocol") or 0)
if theirs > tonumber(own_protocol) then
  return theirs
end
redis.call("HSET", bucket, "protocol", own_protocol)
return tonumber(own_protocol)
