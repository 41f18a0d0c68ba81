-- Lets only one message start, if a reserved call was overdue and has been sent again.
--
-- The hash exists only for such a call. Its field attempt has the retries of the messages that
-- compete, and starter identifies the one that has taken the lock. That is empty until then, and "-"
-- if the call has ended without starting. It is not part of the reservation, which ends at the start,
-- or when a different call comes.

local function resent_key(reservation, task_id)
  return reservation .. ":resent:" .. task_id
end

-- The attempt that competes, and its starter. If the task has lowered Celery's count, the field
-- attempt has that, because workers of 0.7 know no other. The field retries has the true one, but
-- callers of 0.7 leave it as it was.
local function read_copies(copies)
  local attempt, retries, starter = unpack(
    redis.call("HMGET", copies, "attempt", "retries", "starter"))
  if retries and tonumber(retries) > tonumber(attempt) then
    attempt = retries
  end
  return attempt, starter
end

-- Whether a message comes too late. A later attempt has no copies so far, and an earlier one has run.
local function has_copy_started(copies, own_attempt, own_message)
  local attempt, starter = read_copies(copies)
  if attempt ~= own_attempt then
    return attempt and tonumber(attempt) > tonumber(own_attempt)
  end
  return starter ~= "" and starter ~= own_message
end

local function note_starter(copies, starter)
  if redis.call("HGET", copies, "starter") == "" then
    redis.call("HSET", copies, "starter", starter)
  end
end
