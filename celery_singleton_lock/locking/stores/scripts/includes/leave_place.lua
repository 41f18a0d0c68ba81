-- USES  line

-- Take a run that will not ask again out of the line, if the place with this number is its own.
-- Parked runs leave through commands/park.lua.
local function leave_place(number, task_id)
  local owner_token, place = owner_at(number)
  if place and not place.runs and place.task_id == task_id then
    leave_line(owner_token)
  end
end
