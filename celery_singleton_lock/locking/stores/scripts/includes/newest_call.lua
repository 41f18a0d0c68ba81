-- Whether a different call has come for a lock after the one for which the asking call would be
-- dropped. Then the asking call has to run, or on, off, on would end with off.
--
-- A call that waits under the default policy names itself in the lock's queued key: see
-- body/duplicates.py. Calls under other policies and manual locks show only in the line.
--
-- LAZY
-- USES  same_call seats line
-- CONST SWEPT
-- NEEDS own_call

local own_digest = string.match(own_call, "^[^+]*")  -- without its follow-up

-- The last run in line, with came_us, call and reserved_us; nil if there is none. Also the set of
-- the task ids that the end of the line shows.
local function last_in_line()
  local last, task_ids = nil, {}
  for _, members in ipairs({line, QUEUE}) do
    for _, name in ipairs(redis.call("ZRANGE", members, -SWEPT, -1)) do
      local place = read_place(name)
      if place then
        local runs = place.runs or {place}
        runs[#runs + 1] = place.last
        for _, run in ipairs(runs) do
          task_ids[run.task_id] = true
        end
        local run = runs[#runs]
        local number = run.number or redis.call("ZSCORE", members, name)
        local came_us = number + head_start(run.owner_token or name)
        if not last or came_us >= last.came_us then
          last = {came_us = came_us, call = run.call, reserved_us = tonumber(place.reserved_us)}
        end
      end
    end
  end
  return last, task_ids
end

-- Whether a different call in line may run after the call that has this reservation.
--
-- A call joins the line some time after it was sent. So if it has a reservation too, it counts from
-- that: in a burst of 10, 12, 12, the 10 does not come between the two others. That is so only
-- while the 12 is not in line, because on another worker it may have overtaken the 10.
local function is_other_call_behind(reservation)
  local last, task_ids = last_in_line()
  if not last or is_same_call(last.call, own_digest) then
    return false
  end
  local counts_from_us = not task_ids[reservation.task_id] and last.reserved_us or last.came_us
  return counts_from_us > tonumber(reservation.since_us)
end

-- Whether a different call has come after the run in an entry, which is the lock or a seat.
local function has_newer_call(entry)
  if entry.key ~= lock then
    local last_seat = seats().oldest_first(-1, -1)[1]
    if not is_same_call(redis.call("HGET", last_seat, "call"), own_digest) then
      return true
    end
  end
  local last = last_in_line()
  return last and not is_same_call(last.call, own_digest)
end
