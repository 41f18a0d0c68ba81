-- How many seats an owner token allows: "3.<hex>" allows three. With 0, its run needs the whole
-- lock. See seats.lua, and stores/terms.py for the format.

local function token_limit(owner_token)
  return owner_token and tonumber(string.match(owner_token, "^([1-9]%d*)%.[^.]*$")) or 0
end
