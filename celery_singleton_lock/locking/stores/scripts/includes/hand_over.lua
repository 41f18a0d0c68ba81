-- How a lock or a seat goes to a run that waits in line. The run is then the entry's heir.
--
-- USES  clock admission admission_fast rousing line
-- CONST HANDED_OVER_MS

-- Whether a free entry can be handed to that place now: its run is awake, and may start.
local function may_hand_over(place)
  return place and place.due_ms == 0 and not wait_before_grant(place.owner_token)
end

-- Give an entry to a waiting run. The run has HANDED_OVER_MS to take it.
local function set_aside_for(key, place, is_anybody_queued)
  move_up(place)
  grant(key, "heir", place.owner_token, HANDED_OVER_MS, "owner_token", "",
    "task_id", place.task_id, "worker", place.worker, "pid", place.pid, "call", place.call or "",
    "since_us", string.format("%.0f", now_in_us()), "fencing_token", "0", "hold_ms", "0",
    "met", "")
  if is_anybody_queued then
    count_served()
  end
end

-- Give the lock to a waiting run and wake it. Returns the run's owner token.
local function hand_over(place, is_anybody_queued)
  set_aside_for(lock, place, is_anybody_queued)
  wake(place, place.owner_token)
  rouse_watchers()  -- the run may be dead
  return place.owner_token
end
