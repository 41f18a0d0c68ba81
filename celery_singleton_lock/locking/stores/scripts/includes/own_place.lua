-- The place in line of the run that asks for the lock.
--
-- USES  clock line
-- CONST LINE_LIVES_MS QUEUE_LIVES_MS SERVED_LIVES_MS SWEPT
-- NEEDS own_token own_task_id own_worker own_pid own_call asked_place asked_served due_in_ms
-- NEEDS place_ms reserved_us

-- The run's number in line, and the line's count of served runs when it joined; nil if it has no
-- place. A redelivered run has a new owner token, so it takes over the place of its earlier
-- delivery. It never takes over a place of another task id.
local function take_own_place()
  local served = tonumber(asked_served or 0)
  local number = tonumber(redis.call("ZSCORE", line, own_token)
    or redis.call("ZSCORE", QUEUE, own_token))
  if number then
    local place = read_place(own_token)
    served = place and place.served or served
  else
    number = tonumber(asked_place) or 0
    if number == 0 then
      return nil
    end
    local owner_token, place = owner_at(number)
    if place and (own_task_id == "" or place.task_id ~= own_task_id) then
      return nil
    elseif place and not place.runs then  -- parked runs leave through commands/park.lua
      leave_line(owner_token)
    end
  end
  if served > served_so_far() then
    served = 0  -- the count had expired, and starts from 0 again
  end
  return number, served
end

-- Join the line, or stay in it. The arguments are what take_own_place() has returned. Returns the
-- same two, the number as text, and how many runs were served since the run joined.
local function stand_in_line(own_number, own_served)
  local now_us, due_ms, members = now_in_us(), tonumber(due_in_ms), line
  if due_ms > 0 then
    due_ms, members = math.ceil(now_us / 1000) + due_ms, QUEUE
    redis.call("PEXPIRE", line .. ":served", SERVED_LIVES_MS)
  end
  local served = served_so_far()
  local place = {
    task_id = own_task_id, worker = own_worker, pid = own_pid, call = own_call, due_ms = due_ms,
    served = own_served or served, reserved_us = reserved_us,
  }
  if own_number then
    leave_line(own_token)
  end
  local number = string.format("%.0f", own_number or now_us - head_start(own_token))
  if place_ms == "0" then
    return number, place.served, served - place.served
  end
  redis.call("SET", line .. ":" .. own_token, cjson.encode(place), "PX", place_ms)
  redis.call("ZADD", members, number, own_token)
  local lives_ms = members == line and LINE_LIVES_MS
    or math.max(QUEUE_LIVES_MS, tonumber(place_ms), redis.call("PTTL", members))
  redis.call("PEXPIRE", members, lives_ms)
  -- Places of dead runs can lie behind a living one, where first_alive() does not find them. So
  -- each run checks a few places anywhere in the line. If one has lapsed, there may be many around
  -- it.
  local rank = now_us % redis.call("ZCARD", members)
  if sweep(members, rank, 5) then
    sweep(members, math.max(0, rank - SWEPT / 2), SWEPT)
  end
  return number, place.served, served - place.served
end

local function is_first_in_line(number)
  for _, members in ipairs({line, QUEUE}) do
    local first = first_alive(members)
    if first and first.number < tonumber(number) then
      return false
    end
  end
  return true
end
