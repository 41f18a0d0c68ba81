-- Release the lock if the caller still owns it, and leave the line.
--
-- The lock then goes to the next run in line, or is free. It is kept instead if it was promised to
-- a retry (hold.lua), or if its minimum time is not over. A kept lock has no owner. Only a run of
-- the same task id can take it before it expires.
--
-- KEYS  lock         lock key
-- KEYS  line         the lock's line
-- KEYS  mark         key of the mark that says that the run has succeeded
-- ARGV  own_token    owner token
-- ARGV  mark_ms      ms that the mark lives
-- ARGV  is_marked    1 to leave the mark in any case, 0 to leave it only if a copy of the message
--                    asked for the lock during the run
-- ARGV  at_least_ms  minimum ms to keep the lock, counted from when it was taken
-- ARGV  may_wait     1 if the caller may be waiting in line, which it leaves then
-- Keys and arguments that a run does not need may be left out at the end of each.
-- Returns  1 released, 0 not ours any more (expired, or another run holds it)

local function leave_mark(owner_token, met)
  -- A copy that an older release has refused leaves no trace in a seat, so assume that there is one.
  local is_met = (met and met ~= "" and owner_token == own_token) or limit_of(own_token) > 1
  if mark and (is_marked == "1" or is_met) then
    -- SET comes after the lock is freed. When memory is short, Redis refuses commands that need
    -- more of it, but only until the script has written something.
    redis.pcall("SET", mark, 1, "PX", mark_ms)
  end
end

if may_wait == "1" then
  leave_line(line, own_token)
end
local entry = limit_of(own_token) > 1 and seats().entry_of(own_token) or lock
local owner_token, heir, since_us, hold_ms, packed_next, met, others = unpack(
  redis.call("HMGET", entry, "owner_token", "heir", "since_us", "hold_ms", "next", "met", "others"))
local is_never_taken = owner_token == "" and heir == own_token
if owner_token ~= own_token and not is_never_taken then
  if owner_token == GUARD then
    seats().settle()  -- the caller may have kept the runs behind it from free seats
  end
  if may_wait == "1" then
    wake_watchers_if_needed(owner_token)
  end
  leave_mark(owner_token, met)
  return 0
end
local keep_ms = tonumber(hold_ms or 0)
at_least_ms = tonumber(at_least_ms or 0)
if at_least_ms > 0 and not is_never_taken then
  keep_ms = math.max(keep_ms, left_of(at_least_ms, since_us))
end
if keep_ms > 0 then
  keep_entry(entry, keep_ms, (others or "") ~= "")
else
  pass_on(entry, packed_next)
end
leave_mark(owner_token, met)
return 1
