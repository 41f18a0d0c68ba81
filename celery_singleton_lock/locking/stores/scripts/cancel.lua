-- Free a lock that is kept, or is to be kept, for a run that will not come.
--
-- KEYS  lock          lock key
-- KEYS  line          the lock's line
-- ARGV  own_task_id   task id of that run
-- ARGV  at_least_ms   minimum ms to keep the lock, counted from when the run took it. It does not
--                     apply if the run has never had the lock
-- ARGV  place_number  number of the place to leave, if that belongs to this task id, or ""
-- Returns  1 freed, 0 the lock is neither kept nor to be kept for that task id
if place_number ~= "" then
  local owner_token, place = owner_at(line, place_number)
  if place and not place.runs and place.task_id == own_task_id then
    leave_line(line, owner_token)
  end
end
local function fields_of(entry)
  return unpack(redis.call("HMGET", entry, "owner_token", "heir", "task_id", "since_us",
    "fencing_token", "next"))
end

local entry, owner_token, heir, task_id, since_us, fencing_token, packed_next = lock, fields_of(lock)
local has_seats = owner_token == GUARD
if has_seats then
  entry = seats().seat_of_task(own_task_id) or lock
  owner_token, heir, task_id, since_us, fencing_token = fields_of(entry)
end
if not is_kept_lock(owner_token, heir) or task_id ~= own_task_id then
  local followers, was_follower = decoded(packed_next), 0
  for name, each in pairs(followers) do
    if each.task_id == own_task_id then
      followers[name], was_follower = nil, 1
      redis.call("HSET", lock, "next", encoded(followers))
    end
  end
  if has_seats then
    seats().settle()  -- the run may have kept the runs behind it from free seats
  end
  return was_follower
end
local keep_ms = tonumber(fencing_token) > 0 and left_of(tonumber(at_least_ms), since_us) or 0
if keep_ms > 0 then
  keep_entry(entry, keep_ms, true, "hold_ms", 0)
else
  pass_on(entry, packed_next)
end
return 1
