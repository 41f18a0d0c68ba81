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

-- When the last run in line came, in µs, and its call. Nil if no run is in line.
local function last_in_line()
  local came_us, call
  for _, members in ipairs({line, QUEUE}) do
    for _, name in ipairs(redis.call("ZRANGE", members, -SWEPT, -1)) do
      local place = read_place(name)
      local run = place and (place.last or place.runs and place.runs[#place.runs] or place)
      if run then
        local number = run.number or redis.call("ZSCORE", members, name)
        local its_us = number + head_start(run.owner_token or name)
        if its_us >= (came_us or 0) then
          came_us, call = its_us, run.call
        end
      end
    end
  end
  return came_us, call
end

local function is_other_call_in_line(after_us)
  local came_us, call = last_in_line()
  return came_us and came_us > tonumber(after_us) and not is_same_call(call, own_digest)
end

-- Whether a different call has come after the run in an entry, which is the lock or a seat.
local function has_newer_call(entry)
  if entry.key ~= lock then
    local last_seat = seats().oldest_first(-1, -1)[1]
    if not is_same_call(redis.call("HGET", last_seat, "call"), own_digest) then
      return true
    end
  end
  return is_other_call_in_line(0)
end
