-- The fast path of park.lua, for a process that would like to doze.

local dozed = own_place and doze(party, own_place.runs[1].number, own_place)
if dozed then
  return dozed
end
