-- The fast path of release for a seat: no run waits, and the seat is not to be kept.
--
-- NEEDS own_token

-- Free the caller's seat. Returns false if it has to go the long way. Then nothing was changed.
-- The lock key has to be a guard without followers.
local function leave_at_once()
  local call, seat, by_expiry = redis.call, line .. ":seat:" .. own_token, line .. ":seats"
  local owner_token, task_id, hold_ms = unpack(
    call("HMGET", seat, "owner_token", "task_id", "hold_ms"))
  if owner_token ~= own_token or (tonumber(hold_ms) or 0) > 0
    or call("EXISTS", line, line .. ":queue") > 0 then
    return false
  end
  local by_age, by_limit = by_expiry .. ":since", by_expiry .. ":limits"
  local seat_of = line .. ":seat-of:" .. task_id
  local oldest, second = unpack(call("ZRANGE", by_age, "0", "1"))
  if oldest == seat and not second then
    call("DEL", lock, seat, seat_of, by_expiry, by_age, by_limit)
    return true
  end
  -- The seat that the guard shows from now on. If it has expired, the long way tidies up.
  local shown = oldest == seat
    and call("HMGET", second, "task_id", "worker", "pid", "since_us", "fencing_token")
  local is_alive = shown and shown[1] or (not shown and oldest and call("EXISTS", oldest) == 1)
  -- The guard has to end with the last seat, also if that seat's run is dead, because the lock
  -- counts as held for as long as the guard is there.
  local before_last, last = unpack(call("ZRANGE", by_expiry, "-2", "-1"))
  local left_ms = last == seat and call("PTTL", before_last)
  if not is_alive or (left_ms or 0) < 0 or call("ZREM", by_expiry, seat) == 0 then
    return false
  end
  if left_ms then
    call("PEXPIRE", lock, string.format("%d", left_ms + 2))  -- 2: times are rounded
  end
  call("ZREM", by_age, seat)
  call("ZREM", by_limit, seat)
  call("DEL", seat, seat_of)
  if shown then  -- as update_guard() in guard.lua
    call("HSET", lock, "task_id", shown[1], "worker", shown[2], "pid", shown[3],
      "since_us", shown[4], "fencing_token", shown[5])
  end
  return true
end
