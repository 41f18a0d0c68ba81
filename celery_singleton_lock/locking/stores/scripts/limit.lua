-- How a script tells that it has to do with seats: see seats.lua.

local GUARD = "*"

-- Returns a table with the functions of seats.lua and of the files that build on it. It defines
-- them at its first call, so that a lock without seats does not pay for that: see load_script.
local seats

local function limit_of(owner_token)
  local digits = owner_token and string.match(owner_token, "^([1-9]%d*)%.[^.]*$")
  return digits and tonumber(digits) or 1
end
