-- Returns a new fencing token, the bucket's epoch, and the time in µs, all as text.
--
-- The fencing token is the server's time, or the last token + 1 if that is higher. So it still
-- grows after the store has lost its data (R9). Both are below 2^53, so the doubles of Lua 5.1 are
-- exact; its tostring() is not, hence "%.0f".
--
-- The epoch is the time of the bucket's first lock. A store that has lost its data gets a new
-- epoch; see commands/restore.lua.
local function next_fencing_token(bucket)
  local time = redis.call("TIME")
  local now = time[1] .. (#time[2] == 6 and time[2] or string.format("%06d", time[2]))
  local fencing_token = now
  local last, epoch = unpack(redis.call("HMGET", bucket, "fencing_token", "epoch"))
  if last and tonumber(last) >= tonumber(now) then
    fencing_token = string.format("%.0f", last + 1)
  end
  if epoch then
    redis.call("HSET", bucket, "fencing_token", fencing_token)
  else
    redis.call("HSET", bucket, "fencing_token", fencing_token, "epoch", now)
  end
  return fencing_token, epoch or now, now
end
