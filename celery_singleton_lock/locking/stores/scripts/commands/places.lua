-- Some of the runs that wait for a lock, for people. Changes nothing.
--
-- KEYS  line   the lock's line
-- ARGV  which  "" for the runs that are awake, ":queue" for the runs that are in their queue
-- ARGV  first  rank of the first place to look at
-- ARGV  count  how many places to look at
-- Returns  how many places were there, including lapsed ones; then, for each that has not lapsed,
--          {its name, its number, the place as line.lua describes it}

local members = redis.call("ZRANGE", line .. which, first, first + count - 1, "WITHSCORES")
local places, answer = {}, {#members / 2}
for i = 1, #members, 2 do
  places[#places + 1] = line .. ":" .. members[i]
end
if #places > 0 then
  for i, packed in ipairs(redis.call("MGET", unpack(places))) do
    if packed then
      answer[#answer + 1] = {members[i * 2 - 1], members[i * 2], packed}
    end
  end
end
return answer
