-- Whether a message need not ask for the lock, because its call was sent more than once.
--
-- It need not if another of those messages has started, or is about to ask and is not behind it in
-- line. Otherwise, several that reach free slots together would all send task_prerun. The one that
-- is about to ask may still be lost. But the reservation lasts until one has the lock, so the call
-- is then sent again, as if it had had only that message.
--
-- KEYS  lock            the reservation
-- ARGV  own_task_id     task id of the call
-- ARGV  own_attempt     the retries of the message
-- ARGV  own_copy        what tells it from those sent in its place
-- ARGV  [place_number]  number of its place in line
-- Returns  1 it is spare, 0 it has to ask
--
-- USES  resent
-- CONST ASKING_MS

local copies = resent_key(lock, own_task_id)
if has_copy_started(copies, own_attempt, own_copy) then
  return 1
end
local attempt, starter = read_copies(copies)
if attempt ~= own_attempt or starter ~= "" then
  return 0  -- it has no copies, or is the one that has started
end

local function rank(number)
  return tonumber(number or "") or math.huge
end

local asking = copies .. ":" .. attempt
local its_number, its_copy = string.match(redis.call("GET", asking) or "", "^(%d*) (.*)")
if its_copy and its_copy ~= own_copy and rank(its_number) <= rank(place_number) then
  return 1
end
redis.call("SET", asking, (place_number or "") .. " " .. own_copy, "PX", ASKING_MS)
return 0
