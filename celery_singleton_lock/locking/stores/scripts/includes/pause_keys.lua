-- The keys that exist while an operator has paused the lock.
--
-- <line>:paused  string: who has paused the lock, in JSON: worker, pid, since_us
--
-- A pause of the digest "*" holds for all locks of that name in the bucket. Its key is derived here
-- as wildcard_of() in locking/keys.py does, because each run would pay for sending it.

local LOCK_PAUSE, NAME_PAUSE = line .. ":paused", string.match(line, "^.*:") .. "*:paused"
