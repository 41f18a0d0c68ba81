-- For scripts whose answers replicas have to confirm. Such a script calls force_replication()
-- before an answer if it has written nothing.
--
-- The store sends WAIT after each script that uses this file. WAIT counts the replicas that have
-- the last write. Without a new write, it would also count replicas that were cut off since.
--
-- CONST IS_CONFIRMED

local function force_replication()
  if IS_CONFIRMED == 1 then
    -- As fencing_and_line_keys() in locking/keys.py. A renewal is not given that key: while a
    -- cluster moves a slot, it refuses a script whose keys lie on both nodes.
    local bucket = string.match(lock, "^[^}]*}") .. ":fencing"
    -- Avoid HSET where possible, because Redis refuses it when memory is short.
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
