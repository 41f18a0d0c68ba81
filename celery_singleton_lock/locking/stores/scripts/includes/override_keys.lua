-- The keys that exist while an operator has changed the lock's limit or its rate.
--
-- <line>:limit  string: an override in JSON. value: the limit. is_ceiling: 1 if it only lowers a
--               run's own. worker, since_us: who has set it, and when
-- <line>:rate   string: the same, with rates as an owner token has them
--
-- As with a pause, the digest "*" stands for all locks of that name in the bucket.
--
-- USES  pause_keys

-- The limit of the lock, and of its name; then the same for the rate.
local function override_keys()
  local of_name = string.sub(NAME_PAUSE, 1, -#"paused" - 1)
  return line .. ":limit", of_name .. "limit", line .. ":rate", of_name .. "rate"
end
