-- Tells calls apart that have one idempotency key, but differ in their other arguments.
--
-- The field arguments of a lock, a reservation or a record has a task id and the digests of that run's
-- arguments: see Window in stores/data.py. Two runs are equal if they have a digest in common. The field
-- may stay when the entry is passed on. Releases up to 0.6 did not write it, so their runs count as equal.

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
  for digest in string.gmatch(digests, "%x+") do
    if written_by ~= task_id or string.find(theirs, digest, 1, true) then
      return false
    end
  end
  return true
end
