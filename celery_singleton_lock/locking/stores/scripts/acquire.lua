-- Take the lock if it is free and it is the asking run's turn. Else answer who has it, and join the
-- line.
--
-- An owner token that has the lock already asks again because its first reply was lost. It gets the
-- same fencing token, and the full ttl. If it asks from another process, it is a new execution and
-- gets a new fencing token: Celery's pool can start a run again if its process was killed at once.
--
-- Some locks are free for one run only: a lock that is kept after its release (see release.lua) for
-- the task id that it is kept for, and a lock that was handed over for its heir. If a free lock is
-- another run's turn, this script hands it to that run, or leaves it free for a run in its queue.
--
-- If the lock has seats (see seats.lua), the script first chooses one: the run's own, a free one, or
-- one that is in the way. It then treats that seat as it treats a lock.
--
-- KEYS  lock              lock key
-- KEYS  bucket            the lock's bucket
-- KEYS  line              the lock's line
-- KEYS  mark              exists if a copy of the run's message has succeeded; the lock key: no
--                         mark
-- KEYS  reserved          the run's reservation beside its lock; the lock key: no reservation
-- KEYS  newest            hash: task name -> JSON: the newest of its runs that has had the lock;
--                         see succession.lua
-- ARGV  own_token         owner token
-- ARGV  ttl_ms            ttl in ms
-- ARGV  own_task_id       task id of the asking run
-- ARGV  own_worker        worker of the asking run
-- ARGV  own_pid           pid of the asking run
-- ARGV  own_call          digest of the asking run's call, or ""
-- ARGV  asked_place       number of the run's place in line, 0 for a new place, or "" not to wait
--                         in line. If the owner token has a place already, that one counts
-- ARGV  asked_served      the line's count of served runs when this run first joined
-- ARGV  due_in_ms         ms until the run asks again, from its queue; 0 if it is awake
-- ARGV  place_ms          ms that the place lives; 0: the run only gets or keeps its number
-- ARGV  own_message       identifies the run's message; "*": it continues a run; "": not known
-- ARGV  period_ms         the run's minimum hold
-- ARGV  keep_ms           ms that the reservation lives on if the lock is refused
-- ARGV  update_of         task name under "rerun"
-- ARGV  asked_generation  the run's generation, a time in µs, or 0 for now
-- ARGV  newest_ms         ms that the run's generation is remembered once it has the lock
-- ARGV  may_expire        1 if the run's message may expire, so the lock is never kept for it
-- Keys and arguments that a run does not need may be left out at the end of each.
-- Returns  if acquired: since in µs, fencing token, the bucket's epoch and the run's generation, in
--          one string with spaces, because a client reads a table more slowly
--          if refused, a table:
--            1-5  the holder: task id, worker, pid, since in µs, fencing token
--            6    number of the asking run's place, or 0
--            7    the line's count of served runs when the asking run first joined
--            8    how many runs were served since
--            9    ms until the lock may be free
--            10   1 if the lock is kept for a run in its queue, 2 if it is kept for a minimum time
--            11   1 if the holder is the same call
--            12   the asking run's generation
--            13   1 if no newer run of the task waits for the lock
--            14   1 if a newer run of the task has had the lock; it is given as the holder
--            15   1 if only a pause keeps the run from the lock; the holder is who has paused it
--            16   1 if the run has seen MOST_PASSES runs served, and is first in line
--            17   {worker, pid, since in µs, ms left} of the lock's pause, or 0
--            18   what kept_since() in kept.lua returns
--          if the mark exists: {1}

mark, reserved, newest = mark or lock, reserved or lock, newest or lock
asked_place, keep_ms = asked_place or "", keep_ms or 0

local entry, owner_token, heir, task_id, worker, pid, call, since_us, fencing_token, hold_ms
local packed_next, follows, kept_generation, met, others, message, is_kept, is_handed_over, is_heir

-- Read the lock key or a seat into the variables above, unless its FIELDS were read already.
local function look_at(key, fields)
  entry = key
  owner_token, heir, follows, met, task_id, worker, pid, call, since_us, fencing_token, hold_ms,
    packed_next, kept_generation, others, message = unpack(
      fields or redis.call("HMGET", entry, unpack(FIELDS)))
  if entry ~= lock then
    packed_next = redis.call("HGET", lock, "next")
  end
  is_kept = is_kept_lock(owner_token, heir)
  is_handed_over = owner_token == "" and not is_kept
  is_heir = is_handed_over and heir == own_token
end

look_at(lock, of_lock)
local limit = limit_of(own_token)
local may_have_seats = limit > 1 or owner_token == GUARD
local function look_at_own_entry()
  look_at(may_have_seats and seats().tidy()
    and seats().own_entry(own_token, own_task_id, own_message) or lock)
end
if may_have_seats then
  look_at_own_entry()
end
local paused_by, pause_ms = pause_of(line)
if paused_by and is_heir then
  -- The pause began after the hand-over. The operator may have seen by now that no run holds the
  -- lock, so this one must not start. It returns to its place in line.
  pass_on(entry, packed_next)
  look_at_own_entry()
end

-- The asking run's number in line, and the line's count of served runs when it joined; nil if it
-- has no place. A redelivered run has a new owner token, so it takes over the place of its earlier
-- delivery. It never takes over a place of another task id.
local function take_own_place()
  local number = redis.call("ZSCORE", line, own_token)
    or redis.call("ZSCORE", line .. ":queue", own_token)
  if number then
    local place = place_of(line, own_token)
    return tonumber(number), place and place.served or tonumber(asked_served or 0)
  end
  number = tonumber(asked_place)
  if not number or number == 0 then
    return nil
  end
  local owner_token, place = owner_at(line, number)
  if place and (own_task_id == "" or place.task_id ~= own_task_id) then
    return nil
  elseif place and not place.runs then  -- runs that a process holds back leave through park.lua
    leave_line(line, owner_token)
  end
  return number, tonumber(asked_served)
end
local own_number, own_served
if not is_heir then  -- an heir left its place when it was handed the lock
  own_number, own_served = take_own_place()
end
if own_number and own_served > served_so_far(line) then
  own_served = 0  -- the count had expired, and starts from 0 again
end

local has_reserved = false
if reserved ~= lock then
  local owner, heir, task_id = unpack(
    redis.call("HMGET", reserved, "owner_token", "heir", "task_id"))
  has_reserved = is_kept_lock(owner, heir) and task_id == own_task_id
end

local function stand_in_line(now_us)
  local due_ms, members = tonumber(due_in_ms), line
  if due_ms > 0 then
    due_ms, members = math.ceil(now_us / 1000) + due_ms, line .. ":queue"
    redis.call("PEXPIRE", line .. ":served", SERVED_LIVES_MS)
  end
  local served = served_so_far(line)
  local place = {
    task_id = own_task_id, worker = own_worker, pid = own_pid, call = own_call, due_ms = due_ms,
    served = own_served or served,
  }
  if own_number then
    leave_line(line, own_token)
  end
  local number = string.format("%.0f", own_number or now_us)
  if place_ms == "0" then
    return number, place.served, served - place.served
  end
  redis.call("SET", line .. ":" .. own_token, cjson.encode(place), "PX", place_ms)
  redis.call("ZADD", members, number, own_token)
  local lives_ms = members == line and LINE_LIVES_MS
    or math.max(QUEUE_LIVES_MS, tonumber(place_ms), redis.call("PTTL", members))
  redis.call("PEXPIRE", members, lives_ms)
  -- Places of dead runs can lie behind a living one, where first_alive() does not find them. So
  -- each call checks a few places anywhere in the line. If one has lapsed, there may be many around
  -- it.
  local rank = now_us % redis.call("ZCARD", members)
  if sweep(line, members, rank, 5) then
    sweep(line, members, math.max(0, rank - SWEPT / 2), SWEPT)
  end
  if (owner_token or "") ~= "" and (others or "") == "" then
    redis.call("HSET", lock, "others", 1)
  end
  return number, place.served, served - place.served
end

if mark ~= lock and owner_token ~= own_token and redis.call("EXISTS", mark) == 1 then
  if own_number then
    leave_line(line, own_token)
  end
  if is_heir then
    pass_on(entry, packed_next)
  elseif may_have_seats then
    seats().settle()
  end
  force_replication()
  return {1}
end

local name, generation = update_of or "", asked_generation or "0"
local asked_us = name ~= "" and now_in_us()
if name ~= "" then
  -- If the publisher's clock is ahead, take the time of arrival. Otherwise all later runs would
  -- count as older until their time has caught up.
  if generation == "0" or tonumber(generation) > asked_us then
    generation = string.format("%.0f", asked_us)
  end
end
local follows_us = is_kept and name ~= "" and follows == name

-- Only runs under "rerun" pay for the definition of these.
local is_newer, note_as_next, superseding, note_as_newest
if name ~= "" then
  -- Whether a recorded generation is newer than this run's. One that is later than now does not
  -- count: the server's clock has stepped back since.
  function is_newer(recorded)
    return tonumber(recorded) > tonumber(generation) and tonumber(recorded) <= asked_us
  end

  -- Have the lock kept for this run after its release, unless a newer run of the task waits for it.
  -- Returns whether this run is the newest. If its message may expire, nothing is noted.
  function note_as_next()
    local followers = decoded(packed_next)
    local newest = followers[name]
    if follows_us and is_newer(kept_generation) then
      return false
    elseif newest and is_newer(newest.generation) then
      return false
    elseif may_expire == "0" and redis.call("EXISTS", lock) == 1 then
      followers[name] = {
        generation = generation, task_id = own_task_id, worker = own_worker, pid = own_pid,
        call = own_call,
        since_us = newest and newest.since_us or string.format("%.0f", now_in_us()),
      }
      redis.call("HSET", lock, "next", encoded(followers), "others", 1)
    end
    return true
  end

  function superseding()
    local newest = redis.call("HGET", newest, name)
    newest = newest and cjson.decode(newest)
    return newest and is_newer(newest.generation) and newest
  end

  function note_as_newest()
    redis.call("HSET", newest, name, cjson.encode({
      generation = generation, task_id = task_id, worker = worker, pid = pid, since_us = since_us,
      fencing_token = fencing_token,
    }))
    redis.call("PEXPIRE", newest, newest_ms)
  end
end

local function is_first_in_line(number)
  for _, members in ipairs({line, line .. ":queue"}) do
    local first = first_alive(line, members)
    if first and first.number < tonumber(number) then
      return false
    end
  end
  return true
end

local function refuse(holder, call, free_in_ms, kept_for, is_superseded, is_paused)
  local number, served, seen = 0, 0, 0
  local is_with_itself = holder[1] == own_task_id and own_task_id ~= "" and kept_for ~= 2
  if asked_place ~= "" and not is_with_itself then
    number, served, seen = stand_in_line(now_in_us())
  end
  if has_reserved then
    redis.call("PEXPIRE", reserved, keep_ms)
    redis.call("HSET", reserved, "hold_ms", keep_ms)  -- after PEXPIRE: see move_up in line.lua
  end
  if is_with_itself and owner_token and owner_token ~= "" then
    -- A copy of the holder's message has come. The holder's release has to leave the mark for it.
    redis.call("HSET", lock, "met", 1, "others", 1)
  end
  local is_newest = name ~= "" and not is_superseded and not is_with_itself and note_as_next()
  force_replication()
  local task_id, worker, pid, since_us, fencing_token = unpack(holder)
  local answer = {task_id, worker, pid, since_us, fencing_token,
    number, served, seen, free_in_ms, kept_for,
    is_same_call(call, own_call) and 1 or 0,
    generation, is_newest and 1 or 0, is_superseded and 1 or 0, is_paused and 1 or 0,
    seen >= MOST_PASSES and is_first_in_line(number) and 1 or 0,
    paused_by and {paused_by.worker, paused_by.pid, paused_by.since_us, pause_ms} or 0,
    kept_for == 1 and kept_since(entry, owner_token, heir, hold_ms, call) or {}}
  if may_have_seats then
    seats().settle()
  end
  return answer
end

local newest = name ~= "" and owner_token ~= own_token and superseding()
if newest then
  return refuse({newest.task_id, newest.worker, newest.pid, newest.since_us, newest.fencing_token},
    "", 0, 0, true)
end
if limit > 1 and not owner_token then
  local place, is_anybody_queued = next_in_line(line, own_number, own_served, limit)
  if is_to_have_it(line, place) then  -- an earlier run, which may allow this one beside it
    hand_over(lock, line, place, is_anybody_queued)
    seats().tidy()
    look_at(lock)
  end
end
if owner_token == GUARD then
  look_at(seats().seat_to_ask_for(own_token, own_number, own_served))
end
local is_for_us = owner_token == own_token
  or is_heir
  or (is_kept and task_id == own_task_id and task_id ~= ""
    and not is_of_other_call(own_message, message, fencing_token))
  or (follows_us and not is_newer(kept_generation))
-- This check makes two runs exclusive (R1). On the fast path, EXISTS in acquire_free.lua does.
if owner_token and not is_for_us then
  local kept_for = is_kept and (tonumber(hold_ms or 0) > 0 and 1 or 2) or 0
  return refuse({task_id, worker, pid, since_us, fencing_token}, call,
    redis.call("PTTL", entry == lock and lock or seats().next_to_expire()), kept_for)
end
if paused_by and owner_token ~= own_token then
  return refuse({"", paused_by.worker, paused_by.pid, paused_by.since_us, "0"}, "", pause_ms, 0,
    false, true)
end
local is_started_again = owner_token == own_token and pid ~= own_pid
local epoch
if owner_token == own_token and not is_started_again then
  epoch = redis.call("HGET", bucket, "epoch") or ""
else
  local now_us = now_in_us()
  if not owner_token then
    local place, is_anybody_queued = next_in_line(line, own_number, own_served, limit)
    if place and entry == lock then  -- for a seat, seat_to_ask_for has looked at the line
      local free_in_ms = HANDED_OVER_MS
      if place.due_ms == 0 then
        may_have_seats = limit_of(hand_over(lock, line, place, is_anybody_queued)) > 1
      else
        free_in_ms = redis.call("PTTL", line .. ":" .. place.owner_token)
      end
      local since_us = string.format("%.0f", place.number)
      return refuse({place.task_id, place.worker, place.pid, since_us, "0"}, place.call,
        free_in_ms, 0)
    end
    if is_anybody_queued then
      count_served(line)
    end
  end
  if own_number then
    leave_line(line, own_token)
  end
  -- A retry keeps the time at which its first attempt took the lock, until its minimum hold is
  -- over. A run whose lock was reserved or handed over starts now.
  local now, last = string.format("%.0f", now_us), nil
  local period_us = (period_ms or 0) * 1000
  if not since_us or fencing_token == "0" or (period_us > 0 and since_us + period_us <= now_us) then
    since_us = now
  end
  last, epoch = unpack(redis.call("HMGET", bucket, "fencing_token", "epoch"))
  fencing_token, epoch = now, epoch or now
  if last and tonumber(last) >= now_us then
    fencing_token = string.format("%.0f", last + 1)
  end
  redis.call("HSET", bucket, "fencing_token", fencing_token, "epoch", epoch)
  local concerns_others = is_handed_over or (packed_next or "") ~= "" or (met or "") ~= ""
    or redis.call("EXISTS", line, line .. ":queue") > 0
  if concerns_others and is_kept then
    rouse_watchers()  -- the ttl may be shorter than the time for which the lock was kept
  end
  task_id, worker, pid = own_task_id, own_worker, own_pid
  if entry ~= lock and is_kept then  -- a seat is named after its owner, and a retry is a new one
    seats().remove(entry)
    entry = seats().seat_key(own_token)
  end
  redis.call("HSET", entry,
    "owner_token", own_token, "heir", "", "task_id", task_id, "worker", worker, "pid", pid,
    "call", own_call, "since_us", since_us, "fencing_token", fencing_token, "hold_ms", 0,
    "rouses", fencing_token, "others", concerns_others and 1 or "")
  if (own_message or "") ~= "" then
    redis.call("HSET", entry, "message", fencing_token .. " " .. own_message)
  end
  if (follows or "") ~= "" or (met or "") ~= "" then
    redis.call("HSET", entry, "follows", "", "met", is_started_again and met or "")
  end
  if name ~= "" then
    note_as_newest()
  end
end
local expiry = redis.pcall("PEXPIRE", entry, ttl_ms)
if expiry ~= 1 then
  redis.call("DEL", entry)  -- scripts are not rolled back: it would be held for ever
  return expiry
end
if entry ~= lock then
  seats().index(entry)
end
if may_have_seats then
  seats().settle()
end
if has_reserved then
  redis.call("DEL", reserved)
end
return table.concat({since_us, fencing_token, epoch, generation}, " ")
