-- USES  limit seats succession guard

-- Release an entry, a seat or the lock key, and let the next runs have it.
local function pass_on(entry)
  if entry.key ~= lock then
    seats().remove(entry.key)
  end
  if entry.key ~= lock or token_limit(free(entry.next)) > 0 then
    guard().settle(true)
  end
end
