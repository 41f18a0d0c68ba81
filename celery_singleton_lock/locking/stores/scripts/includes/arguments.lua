-- Tells calls apart that have one idempotency key, but differ in their other arguments.
--
-- The field arguments of a lock, a reservation or a record has a task id and a digest of that run's
-- arguments. A retry adds the digest of its own to that of its first attempt. The field may stay when
-- the entry is passed on, and earlier releases do not write it. Their runs count as equal.

local function note_arguments(key, task_id, digests)
  if digests then
    redis.call("HSET", key, "arguments", task_id .. " " .. digests)
  end
end

local function has_other_arguments(key, task_id, digests)
  if not digests then
    return false
  end
  local written_by, theirs = string.match(redis.call("HGET", key, "arguments") or "", "^(.*) (.*)$")
  return written_by == task_id and not string.find(theirs, string.match(digests, "^%x+"), 1, true)
end
