-- The fast path of acquire.lua, for the usual cases: the lock is free and no other run wants it, or
-- it was handed to the asking run. It comes first and calls no function of ours, because each
-- function that a script defines costs time.
--
-- The fencing token is the server's time, or the last token + 1 if that is higher. So it still
-- grows after the store has lost its data (R9). Both are below 2^53, so the doubles of Lua 5.1 are
-- exact; its tostring() is not, hence "%.0f".
--
-- The bucket's epoch is the time of its first lock. A store that has lost its data gets a new
-- epoch; see restore.lua.

local call = redis.call

-- An owner token with a dot asks for a seat. paused.lua says what the key with "*" is.
local is_plain = not update_of and not string.find(own_token, ".", 1, true)
local of_pause, of_task_pause = line .. ":paused", string.match(line, "^.*:") .. "*:paused"
local is_free = is_plain and call("EXISTS", lock, line, line .. ":queue", of_pause, of_task_pause,
  mark or lock, reserved or lock) == 0

local FIELDS = not is_free and {"owner_token", "heir", "follows", "met", "task_id", "worker", "pid",
  "call", "since_us", "fencing_token", "hold_ms", "next", "generation", "others", "message"}
local of_lock = FIELDS and call("HMGET", lock, unpack(FIELDS))
local is_plain_heir = false
if is_plain and not is_free then
  local owner_token, heir, follows, met = unpack(of_lock)
  is_plain_heir = owner_token == "" and heir == own_token and (follows or "") == "" and met == ""
    and (reserved or lock) == lock
    and call("EXISTS", of_pause, of_task_pause, mark ~= lock and mark or of_pause) == 0
end

if is_free or is_plain_heir then
  local time = call("TIME")
  local now = time[1] .. string.sub("00000" .. time[2], -6)
  local fencing_token = now
  local last, epoch = unpack(call("HMGET", bucket, "fencing_token", "epoch"))
  if last and tonumber(last) >= tonumber(now) then
    fencing_token = string.format("%.0f", last + 1)
  end
  if epoch then
    call("HSET", bucket, "fencing_token", fencing_token)
  else
    epoch = now
    call("HSET", bucket, "fencing_token", fencing_token, "epoch", epoch)
  end
  if is_free then
    call("HSET", lock,
      "owner_token", own_token, "task_id", own_task_id, "worker", own_worker, "pid", own_pid,
      "call", own_call, "since_us", now, "fencing_token", fencing_token, "rouses", fencing_token)
  else
    call("HSET", lock,
      "owner_token", own_token, "task_id", own_task_id, "worker", own_worker, "pid", own_pid,
      "call", own_call, "since_us", now, "fencing_token", fencing_token, "rouses", fencing_token,
      "heir", "", "others", "1")
  end
  if (own_message or "") ~= "" then
    call("HSET", lock, "message", fencing_token .. " " .. own_message)
  end
  local expiry = redis.pcall("PEXPIRE", lock, ttl_ms)
  if expiry ~= 1 then
    call("DEL", lock)  -- scripts are not rolled back: it would be held for ever
    return expiry
  end
  return now .. " " .. fencing_token .. " " .. epoch .. " 0"
end
