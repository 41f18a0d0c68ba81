-- USES  state

-- The state of the entry at a key, for a caller that needs none of its fields.
local function state_at(key)
  local owner_token, heir = unpack(redis.call("HMGET", key, "owner_token", "heir"))
  return (entry_state({owner_token = owner_token, heir = heir}))
end
