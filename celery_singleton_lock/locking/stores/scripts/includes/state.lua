-- The state of an entry, which is a lock, a seat or a reservation.
--
-- No field of the stored format says the state. It follows from owner_token, heir, fencing_token,
-- follows and hold_ms:
--
-- "free"         the key does not exist
-- "guard"        the lock has seats: see seats.lua
-- "held"         a run has it
-- "handed_over"  it waits for its heir, the first run in line, to take it
-- "kept"         no run has it, and only a run of the task id in it can take it
--
-- For a kept entry, a second value says what it is kept for:
--
-- "reservation"  a run that was published. Only releases up to 0.6 wrote that into a lock's own key
-- "follower"     the next run under "rerun": see followers.lua
-- "retry"        the next attempt of the run that had it
-- "time"         no run: its minimum time is not over

local GUARD = "*"

local function entry_state(entry)
  if not entry.owner_token then
    return "free"
  elseif entry.owner_token == GUARD then
    return "guard"
  elseif entry.owner_token ~= "" then
    return "held"
  elseif (entry.heir or "") ~= "" then
    return "handed_over"
  elseif entry.fencing_token == "0" then
    return "kept", (entry.follows or "") == "" and "reservation" or "follower"
  end
  return "kept", (tonumber(entry.hold_ms) or 0) > 0 and "retry" or "time"
end
