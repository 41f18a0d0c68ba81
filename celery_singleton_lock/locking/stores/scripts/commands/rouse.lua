-- Have the processes that doze in a lock's line ask again.
--
-- KEYS  lock  lock key
-- KEYS  line  the lock's line
-- Returns  1 if there were any, else 0
--
-- USES  rousing
-- CONST SWEPT

return rouse(front(SWEPT)) and 1 or 0
