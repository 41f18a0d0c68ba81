-- Give a bucket its epoch if it has none, and note whether the store has lost an earlier one.
--
-- A bucket's version is its epoch, and after a loss a "!". So the versions that other processes know
-- become wrong too, and acquire sends each of them here before it grants them a lock.
--
-- KEYS  bucket           the bucket
-- ARGV  [known_version]  the bucket's version as the caller knows it
-- ARGV  [was_opened]     1 if the caller knows only that the bucket must have been there
-- Returns  the bucket's version, and its age in µs
--
-- USES  clock

local epoch, lost = unpack(redis.call("HMGET", bucket, "epoch", "lost"))
local is_loss = known_version and known_version ~= epoch or was_opened and not epoch
local now = now_in_us()
if not epoch then
  epoch = string.format("%.0f", now)
  redis.call("HSET", bucket, "epoch", epoch)
end
if is_loss and not lost then
  lost = "!"
  redis.call("HSET", bucket, "lost", lost)
end
return {epoch .. (lost or ""), now - epoch}
