-- For scripts whose answers replicas have to confirm. Call force_replication() before an answer if the
-- script has written nothing.
--
-- The store sends WAIT after the script, which counts the replicas that have the last write.
-- Without a new write, WAIT would also count replicas that were cut off since. So force_replication()
-- writes something.
--
-- IS_CONFIRMED  1 if replicas have to confirm the answers, else 0

local function force_replication()
  if IS_CONFIRMED == 1 then
    -- Avoid HSET where possible, because Redis refuses it when memory is short.
    local bucket = string.match(lock, "^[^}]*}") .. ":fencing"
    if redis.call("PEXPIRE", bucket, "1000000000000") == 1 then
      redis.call("PERSIST", bucket)
    else
      -- Delete the bucket again. While a cluster moves the slot to this node, the real bucket may
      -- still be on its way, and could not arrive if there was one here.
      redis.call("HSET", bucket, "confirmed", 1)
      redis.call("DEL", bucket)
    end
  end
end
