-- Which entry acquire looks at, if the lock has seats or the asking run allows them.
--
-- LAZY
-- USES  limit state_at entry kept admission seats line hand_over guard
-- NEEDS own_token own_task_id own_message

local limit = token_limit(own_token)

-- A seat has no followers of its own: those of the lock count.
local function read_with_followers(key)
  local found = read_entry(key)
  if key ~= lock then
    found.next = redis.call("HGET", lock, "next") or ""
  end
  return found
end

-- The seat that the run has by its owner token or by its task id; else the lock key. A task id has
-- one seat at most, so that two copies of a message never run side by side (R5).
local function own_key()
  local own, of_task = seats().entry_key(own_token), seats().seat_of_task(own_task_id)
  local of_copy = of_task and read_entry(of_task)
  if of_copy and of_copy.kept_for == "time" and is_of_other_call(of_copy, own_message) then
    return own  -- only a minimum hold keeps that seat, so this call may have another one
  end
  local seat = of_task or own
  if seat == lock or redis.call("HGET", own, "owner_token") == own_token then
    return own
  end
  if own ~= lock and own ~= seat then
    seats().remove(own)  -- it was handed to this run, but a copy of the run has taken another seat
  end
  if state_at(seat) ~= "held" and not seats().has_room(limit, 0) then
    -- A retry has a lower limit than the attempt before it, or a snapshot has brought back too many
    -- seats. The run has to wait like any other.
    seats().remove(seat)
    guard().tidy()
    return seats().entry_key(own_token)
  end
  return seat
end

local function own_entry()
  return read_with_followers(guard().tidy() and own_key() or lock)
end

-- For a run without a seat: a free one if it may take one, else an entry that is in its way.
-- Earlier runs in line get theirs first. entry is the lock key, which is free or a guard. number
-- and served are those of the run's place, or nil.
local function entry_to_ask_for(entry, number, served)
  if entry.state == "free" then
    local place, is_anybody_queued = next_in_line(number, served, limit)
    if may_hand_over(place) then  -- an earlier run, which may allow this one beside it
      hand_over(place, is_anybody_queued)
      guard().tidy()
      entry = read_with_followers(lock)
    end
  end
  if entry.state ~= "guard" then
    return entry
  end
  local own, is_first = seats().seat_key(own_token), guard().fill_seats(number, served, limit)
  if seats().is_seat(own) then
    return read_with_followers(own)  -- its process had put it in line
  end
  -- If only admission keeps the line from a free seat, the run has to learn that.
  if (is_first and guard().may_sit(limit, number))
    or (seats().has_room(limit, 1) and wait_before_grant(own_token)) then
    redis.call("DEL", own)  -- it may be left from a guard that was deleted
    return read_with_followers(own)
  end
  return read_with_followers(guard().ending_seat() or guard().oldest_seat())
end
