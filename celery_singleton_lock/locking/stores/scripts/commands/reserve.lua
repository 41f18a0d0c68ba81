-- Keep a free lock for a run that is about to be published, as release.lua does for a retry. If the
-- lock is another call's, reserve the call's own key instead: see QueuedCall in stores/calls.py.
--
-- KEYS  lock             lock key
-- KEYS  line             the lock's line
-- KEYS  [own_key]        the call's own key
-- KEYS  [former_key]     with newest_only: where earlier releases have reserved the call
-- KEYS  [record]         the call's successes
-- ARGV  own_task_id      task id of the run
-- ARGV  own_worker       host of the publisher
-- ARGV  own_pid          pid of the publisher
-- ARGV  own_call         digest of the run's call, or ""
-- ARGV  keep_ms          ms that the reservation shall be kept
-- ARGV  [newest_only]    1 to refuse only for the newest call of the lock. own_key is the lock's
--                        queued key then, which is taken from any call that is no reason to refuse
-- ARGV  [yields_to_any]  1 to refuse for any run that has the lock, and not only for an equal call
-- ARGV  [leaves_free]    1 to reserve the call's own key even if the lock is free
-- ARGV  [unfit_holder]   task id of a run that is no reason to refuse, if it has the lock
-- ARGV  [unfit_twin]     the same, if it has the call's own key
-- ARGV  [own_due_us]     with a record: when the call is due
-- ARGV  [window_us]      the length of its window
-- ARGV  [covers_older]   1 if a success also covers the calls that were due before it started
-- ARGV  [own_arrival_us] if the call is in a worker, and waits for the lock: when it came there, or
--                        0 for now
-- Returns  words with spaces between them, because a client reads a table more slowly. The holder
--          is the run that has succeeded, or has the lock or the reservation now:
--            1     the key that the answer is about: 0 for lock, 1 for own_key, 2 for record,
--                  3 for former_key
--            2     1 if it is reserved for the asking run, else 0
--            3-5   the holder's pid, since in µs, and fencing token
--            6     1 if the holder has taken the lock; 2 if it has also stopped renewing it
--            7     1 if the holder is the same call
--            8     1 if the holder's last run has ended, and the key is only kept for some time
--            9     since when the lock is kept for a run in its queue, in µs, or 0
--            10-11 the lengths in bytes of the holder's task id and worker
--            12    the holder's task id, worker and call, joined

-- USES  replication same_call state kept successes silent
-- CONST LOST_AFTER_US

-- It reads fewer fields than read_entry(), as each takes time.
local function read_briefly(key)
  local values = redis.call("HMGET", key, "owner_token", "heir", "task_id", "worker", "pid", "call",
    "since_us", "fencing_token", "hold_ms")
  local entry = {
    key = key, owner_token = values[1], heir = values[2], task_id = values[3], worker = values[4],
    pid = values[5], call = values[6], since_us = values[7], fencing_token = values[8],
    hold_ms = values[9],
  }
  entry.state, entry.kept_for = entry_state(entry)
  return entry
end

local function key_number(key)
  if key == lock then
    return "0"
  end
  return key == own_key and "1" or key == record and "2" or "3"
end

local function refuse(entry, holder)
  force_replication()
  local is_running = entry.state == "held" or entry.state == "guard"
  return table.concat({key_number(entry.key), "0",
    holder.pid, holder.since_us, holder.fencing_token,
    is_silent(entry) and "2" or is_running and "1" or "0",
    is_same_call(holder.call, own_call) and "1" or "0", entry.kept_for == "time" and "1" or "0",
    kept_since(entry) or "0", #holder.task_id, #holder.worker,
    holder.task_id .. holder.worker .. (holder.call or "")}, " ")
end

local twin_id = own_key and redis.call("HGET", own_key, "task_id")

-- Whether the run that has the lock, or gets it next, is a reason to refuse.
local function yields_to(holder)
  if not own_key then
    return true
  elseif holder.task_id == "" or holder.task_id == unfit_holder then
    return false
  elseif own_arrival_us or (newest_only and twin_id) then
    return false  -- a worker asks, which has looked at the holder already; or the twin is newer
  end
  return yields_to_any or is_same_call(holder.call, own_call)
end

-- A run that has one of the keys asks again, because its reply was lost. It gets the same key.
local entry = read_briefly(twin_id == own_task_id and own_key or lock)
local is_ours = entry.state == "kept" and entry.task_id == own_task_id
  and not (own_arrival_us and entry.key == lock)
local is_taken = entry.state ~= "free" and not is_ours

-- A success comes first, because a repeat that is queued would only be skipped.
if record and not is_ours then
  local success = successes().covering(record, own_due_us, window_us, covers_older)
  if success then
    success.call = own_call
    return refuse({key = record, kept_for = "time"}, success)
  end
end

-- The fast path refuses a duplicate.
local is_duplicate = is_taken and yields_to(entry)
if is_duplicate and not (newest_only and redis.call("EXISTS", line, line .. ":queue") > 0) then
  return refuse(entry, entry)
end

-- USES  clock ttl line hand_over newest_call
if is_duplicate and not newest_call().has_newer_call(entry) then
  return refuse(entry, entry)
end

-- Whether the call that has the queued key does the asking call's work, and is still the newest.
local function is_newest(twin)
  if twin.task_id == unfit_twin or not is_same_call(twin.call, own_call) then
    return false
  end
  -- A worker has written the key for a call that it was about to put in line.
  local should_be_in_line = own_arrival_us and now_in_us() - twin.since_us > LOST_AFTER_US
  if should_be_in_line and not newest_call().last_in_line() then
    return false
  end
  return not newest_call().is_other_call_in_line(twin.since_us)
end

local place, is_anybody_queued
if entry.state == "free" then
  place, is_anybody_queued = next_in_line()
end
if place then
  if may_hand_over(place) then
    hand_over(place, is_anybody_queued)
    wake_heirs()
  end
  if yields_to(place) and not (newest_only and newest_call().has_newer_call(entry)) then
    place.since_us = string.format("%.0f", place.number + head_start(place.owner_token))
    place.fencing_token = "0"
    return refuse(entry, place)
  end
  is_taken = true
end

local function grant_answer(key, since_us, fencing_token)
  return table.concat({key_number(key), "1", own_pid, since_us, fencing_token, "0 1 0 0",
    #own_task_id, #own_worker, own_task_id .. own_worker}, " ")
end

if not is_ours then
  local since_us = own_arrival_us ~= "0" and own_arrival_us or string.format("%.0f", now_in_us())
  local twin = twin_id and read_briefly(own_key)
  if former_key and not twin and redis.call("EXISTS", former_key) == 1 then
    twin = read_briefly(former_key)
    -- Some releases have the call's digest only in the key.
    twin.call = string.match(twin.call, "^[-~]*") .. string.match(former_key, "%x+$")
  end
  local can_pass_twin = leaves_free or not is_taken  -- by taking its key, or the lock
  if twin and newest_only then
    if is_newest(twin) then
      return refuse(twin, twin)
    elseif own_arrival_us and tonumber(since_us) < tonumber(twin.since_us) then
      force_replication()
      return grant_answer(own_key, since_us, "0")  -- the twin came later, and keeps the key
    end
    is_taken = true  -- with the lock, the call would overtake the twin
  elseif twin and not (twin_id == unfit_twin and can_pass_twin) then
    return refuse(twin, twin)
  end
  if is_taken or leaves_free then
    entry.key = own_key
  elseif is_anybody_queued then
    count_served()
  end
  entry.since_us = since_us
  entry.fencing_token = "0"
end
redis.call("HSET", entry.key, "owner_token", "", "heir", "",
  "task_id", own_task_id, "worker", own_worker, "pid", own_pid, "call", own_call,
  "since_us", entry.since_us, "fencing_token", entry.fencing_token, "hold_ms", keep_ms)
return set_ttl(entry.key, keep_ms) or grant_answer(entry.key, entry.since_us, entry.fencing_token)
