-- How many runs an owner token allows at once: "3.<hex>" allows three. See seats.lua.

local function limit_of(owner_token)
  local digits = owner_token and string.match(owner_token, "^([1-9]%d*)%.[^.]*$")
  return digits and tonumber(digits) or 1
end
