-- Hand what is free of the lock to the first runs in line. The arguments are the lock's fields.
-- An older release hands over the whole lock, even if its heir allows other runs beside it.
local function serve_line(owner_token, heir)
  if not owner_token then
    local place, is_anybody_queued = next_in_line(line)
    heir = is_to_have_it(line, place) and hand_over(lock, line, place, is_anybody_queued)
  end
  if owner_token == GUARD or limit_of(heir) > 1 then
    seats().settle()
  end
end
