-- Pass on a lock that was handed to a run which will not take it.
--
-- KEYS  lock            lock key
-- KEYS  line            the lock's line
-- ARGV  own_token       owner token of that run
-- ARGV  [own_task_id]   its task id
-- ARGV  [place_number]  number of the place to leave, if that belongs to this task id
-- Returns  1 passed on, 0 the run has taken the lock meanwhile, or it is another run's
--
-- USES  limit entry seats pass_on leave_place

if place_number then
  leave_place(place_number, own_task_id)
end
local entry = read_entry(token_limit(own_token) > 0 and seats().entry_key(own_token) or lock)
if not is_handed_to(entry, own_token) then
  return 0
end
pass_on(entry)
return 1
