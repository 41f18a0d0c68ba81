-- The epoch is the time at which the bucket was created. A store that has lost its data gets a new
-- epoch: see commands/restore.lua, and commands/open_bucket.lua for the field "lost".
--
-- NEEDS bucket

local last_token, bucket_epoch, bucket_lost = unpack(
  redis.call("HMGET", bucket, "fencing_token", "epoch", "lost"))

local function bucket_version()
  return bucket_epoch and bucket_epoch .. (bucket_lost or "")
end

-- Returns a new fencing token, the bucket's epoch, and the time in µs, all as text.
--
-- The fencing token is the server's time, or the last token + 1 if that is higher. So it still
-- grows after the store has lost its data (R9). Both are below 2^53, so the doubles of Lua 5.1 are
-- exact; its tostring() is not, hence "%.0f".
local function next_fencing_token()
  local time = redis.call("TIME")
  local now = time[1] .. (#time[2] == 6 and time[2] or string.format("%06d", time[2]))
  if last_token and tonumber(last_token) >= tonumber(now) then
    last_token = string.format("%.0f", last_token + 1)
  else
    last_token = now
  end
  if bucket_epoch then
    redis.call("HSET", bucket, "fencing_token", last_token)
  else
    bucket_epoch = now
    redis.call("HSET", bucket, "fencing_token", last_token, "epoch", now)
  end
  return last_token, bucket_epoch, now
end
