-- Note what a process has found out about the replica behind one address, and decide whether that
-- may be taking over: see client/one_address.py.
--
-- The bucket has these fields for it:
--
--   replicated      the replication id of the last primary whose replica has confirmed a write
--   syncs:<run id>  how often replicas had connected to that server when a process last counted
--   asked           only written so that WAIT has something to confirm
--   doubt           the replication id and the finding, if no confirmation has come since
--   doubt_progress, doubt_us, doubt_state
--                   the progress that was reported last, when it was first reported, and what
--                   followed from it: "new", "moved" or "lagging"
--
-- KEYS  bucket           the first bucket
-- ARGV  replication_id   identifies the primary. A restart and a failover change it
-- ARGV  run_id           identifies its server. Only a restart changes it
-- ARGV  finding          "confirming"; or if it has not confirmed, "connected", "loading" or "gone"
-- ARGV  progress         if it is "connected", its offset; else how often replicas have connected
-- ARGV  is_silent        1 if it has sent nothing for some seconds, so that it does not only lag
-- ARGV  moves_within_ms  progress this soon after the last report shows that the replica only lags
-- ARGV  lags_for_ms      for how long that then holds
-- Returns  the state, and for how many ms it has lasted; nil if no replica can be taking over
--
-- USES  clock

local syncs = "syncs:" .. run_id
if finding == "confirming" then
  redis.call("HSET", bucket, "replicated", replication_id, syncs, progress, "doubt", "")
  return nil
end
local replicated, last_syncs, last_doubt, last_progress, since_us, state = unpack(
  redis.call("HMGET", bucket, "replicated", syncs, "doubt", "doubt_progress", "doubt_us",
    "doubt_state"))

-- 1. A replica that loads cannot take over. But if it was there already when another one confirmed,
-- that other one is gone.
if finding == "loading" then
  if replicated ~= replication_id or progress ~= last_syncs or progress == "0" then
    return nil
  end
  finding = "gone"
end
local doubt = replication_id .. " " .. finding

-- 2. A primary that has only just been promoted has no replica either, and must not wait. The count
-- shows a replica that came and went while nobody asked for a lock.
if finding == "gone" then
  if not replicated then  -- or a server that once had a replica would wait again after each flush
    return nil
  end
  redis.call("HSET", bucket, syncs, progress)
  local has_come_and_gone = progress ~= (last_syncs or "0")
  if not (replicated == replication_id or has_come_and_gone or doubt == last_doubt) then
    return nil
  end
end

-- 3. Compare the progress with the last report.
local now_us = now_in_us()
local age_ms = (now_us - (since_us or now_us)) / 1000
local lagged_for_ms = state == "lagging" and tonumber(lags_for_ms) or 0
if doubt ~= last_doubt or tonumber(progress) < tonumber(last_progress) or age_ms < 0 then
  state = "new"
elseif progress ~= last_progress then
  -- After an old report, the replica may have recovered and then been cut off. But a second move
  -- counts however late it is seen, or a process that asks only now and then would wait for ever.
  local is_moving = age_ms < lagged_for_ms + moves_within_ms or state == "moved"
  state = is_moving and is_silent == "0" and "lagging" or "moved"
elseif state == "lagging" and (age_ms >= lagged_for_ms or is_silent == "1") then
  state = "new"
else
  return {state, age_ms}
end
redis.call("HSET", bucket, "doubt", doubt, "doubt_progress", progress,
  "doubt_us", string.format("%.0f", now_us), "doubt_state", state)
return {state, 0}
