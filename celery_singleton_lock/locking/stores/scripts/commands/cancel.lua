-- End a reservation, or free a lock that is kept or is to be kept, for a run that will not come.
--
-- KEYS  lock            lock key, or that of the reservation
-- KEYS  line            the lock's line
-- ARGV  own_task_id     task id of that run
-- ARGV  at_least_ms     minimum ms to keep the lock, counted from when the run took it. It does not
--                       apply if the run has never had the lock
-- ARGV  [place_number]  number of the place to leave, if that belongs to this task id
-- Returns  1 freed, 0 the lock is neither kept nor to be kept for that task id
--
-- USES  entry seats leave_place followers guard pass_on keep resent lending

note_starter(resent_key(lock, own_task_id), "-")  -- nor may a message that was sent in its place
if place_number then
  leave_place(place_number, own_task_id)
end
local of_lock = read_entry(lock)
local seat = of_lock.state == "guard" and seats().seat_of_task(own_task_id)
local entry = seat and read_entry(seat) or of_lock
local lender = lending().lender_of(of_lock)
if lender and lender.task_id == own_task_id then
  redis.call("HSET", lock, "hold_ms", 0)  -- so the direct call that has borrowed the lock frees it
end
if entry.state ~= "kept" or entry.task_id ~= own_task_id then
  local was_follower = followers().forget(of_lock.next, own_task_id)
  if of_lock.state == "guard" then
    guard().settle()  -- the run may have blocked free seats for the runs behind it
  end
  return was_follower and 1 or 0
end
local keep_ms = was_taken(entry) and min_hold_left(tonumber(at_least_ms), entry.since_us) or 0
if keep_ms > 0 then
  keep(entry, keep_ms, true, "hold_ms", 0)
else
  pass_on(entry)
end
return 1
