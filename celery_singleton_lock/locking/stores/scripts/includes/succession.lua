-- Which run gets the whole lock after its release.
--
-- USES  rousing line hand_over followers

-- Pass the lock on to a follower or to the first run in line, whichever has waited for longer. If
-- there is neither, delete the lock. packed_next is the lock's field next. Returns the owner token
-- that the lock was handed to, or nil.
local function free(packed_next)
  local place, is_anybody_queued = next_in_line()
  local follower, name
  if packed_next ~= "" then
    follower, name = followers().first(packed_next)
  end
  if follower and not (place and place.number < tonumber(follower.since_us)) then
    followers().keep_for(packed_next, name)
  elseif may_hand_over(place) then
    return hand_over(place, is_anybody_queued)
  else
    redis.call("DEL", lock)
  end
  if place then  -- the lock may be left for a run in its queue, which may never come
    rouse_watchers()
  end
end
