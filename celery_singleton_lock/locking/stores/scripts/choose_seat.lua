-- Which seat acquire.lua looks at, for a lock that has seats.

-- The seat that the run has by its owner token or by its task id; else the lock key. A task id has
-- one seat at most, so that two copies of a message never run side by side (R5).
local function own_entry(owner_token, task_id, own_message)
  local own, of_task = entry_of(owner_token), seat_of_task(task_id)
  if of_task then
    local its_owner, hold_ms, message, fencing_token = unpack(
      redis.call("HMGET", of_task, "owner_token", "hold_ms", "message", "fencing_token"))
    local is_over = its_owner == "" and (tonumber(hold_ms) or 0) == 0
    if is_over and is_of_other_call(own_message, message, fencing_token) then
      return own  -- only a minimum hold keeps that seat, so this call may have another one
    end
  end
  local seat = of_task or own
  if seat == lock or redis.call("HGET", own, "owner_token") == owner_token then
    return own
  end
  if own ~= lock and own ~= seat then
    remove(own)  -- it was handed to this run, but a copy of the run has taken another seat
  end
  local limit = limit_of(owner_token)
  if redis.call("HGET", seat, "owner_token") == "" and (limit == 1 or not has_room(limit, 0)) then
    -- A retry has a lower limit than the attempt before it, or a snapshot has brought back too many
    -- seats. The run has to wait like any other.
    remove(seat)
    tidy()
    return entry_of(owner_token)
  end
  return seat
end

-- For a run without a seat: a free one if it may take one, else a seat that is in its way. Earlier
-- runs in line get their seats first. number and served are those of the run's place, or nil.
local function seat_to_ask_for(owner_token, number, served)
  local limit, own = limit_of(owner_token), seat_key(owner_token)
  local is_first = fill_seats(number, served, limit)
  if is_seat(own) then
    return own  -- its process had put it in line
  end
  -- If only a pause keeps the line from a free seat, the run has to hear of the pause.
  if (is_first and may_sit(limit, number)) or (has_room(limit, 1) and pause_of(line)) then
    redis.call("DEL", own)  -- it may be left from a guard that was deleted
    return own
  end
  return ending_seat() or oldest_seat()
end

local function next_to_expire()
  return first_seat(by_expiry)
end
