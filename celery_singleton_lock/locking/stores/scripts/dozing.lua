-- For how long a waiting process may be silent.
--
-- A process that waits is alert or dozes. An alert one asks three times within the life of its
-- place. One that dozes asks after DOZE_MS at the latest, and its place lives that much longer. The
-- lock is handed to both alike.
--
-- No script runs when a lock expires, so a process has to ask then. That is the job of the first
-- WATCHERS in line: they doze only until ANNOUNCED_MS before the expiry. A script that brings the
-- expiry nearer, or that changes who is first, calls rouse().

-- For a lock with seats: what shown() says of the oldest, and the ms until one may be free.
local function look_at_seats()
  local seats = line .. ":seats"
  local limit = redis.call("ZRANGE", seats .. ":limits", 0, 0, "WITHSCORES")[2]
  local holder = shown(redis.call("ZRANGE", seats .. ":since", 0, 0)[1] or lock)
  if not limit or redis.call("ZCARD", seats) < tonumber(limit) then
    return holder, 0
  end
  return holder, redis.call("PTTL", redis.call("ZRANGE", seats, 0, 0)[1])
end

-- Whether the place with this number has to watch the lock. Many more than WATCHERS do during a
-- roll call, and if is_for_many, because the first ones may be dead.
local function is_watcher(number, is_for_many)
  local keys = redis.call("ZRANGE", line, 0, WATCHERS - 1)
  for i, name in ipairs(keys) do
    keys[i] = line .. ":" .. name
  end
  if #keys < WATCHERS then
    return true
  elseif redis.call("EXISTS", unpack(keys)) < #keys then
    rouse(WATCHERS)
    return true
  end
  is_for_many = is_for_many or redis.call("EXISTS", line .. ":roll-call") == 1
  local rank = (is_for_many and SWEPT or WATCHERS) - 1
  local last = redis.call("ZRANGE", line, rank, rank, "WITHSCORES")[2]
  return not last or tonumber(number) <= tonumber(last)
end

-- Store a place for the time of a doze, and place_ms more. Returns {lock key, ms of the doze, 1 if
-- the lock is paused, what shown() says of its holder}, or nil if the process has to stay alert.
local function doze(name, number, place)
  local holder, _, others = shown(lock)
  local state, left_ms, doze_ms = holder[1], holder[7], DOZE_MS
  if state == "guard" then
    holder, left_ms = look_at_seats()
  end
  local is_paused, pause_ms = pause_of(line)
  left_ms = (pause_ms or left_ms) - ANNOUNCED_MS
  if left_ms < doze_ms and is_watcher(number, is_paused or state == "") then
    doze_ms = left_ms
  end
  if doze_ms <= ANNOUNCED_MS then
    return nil
  end
  place.dozes = 1
  redis.call("SET", line .. ":" .. name, cjson.encode(place), "PX", doze_ms + place_ms)
  redis.call("ZADD", line, number, name)
  redis.call("PEXPIRE", line, LINE_LIVES_MS)
  if state == "held" and (others or "") == "" then
    redis.call("HSET", lock, "others", 1)
  end
  return {lock, doze_ms, is_paused and 1 or 0, unpack(holder)}
end
