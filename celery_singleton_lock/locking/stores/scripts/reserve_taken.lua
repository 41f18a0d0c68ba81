-- The beginning of reserve.lua. It refuses a duplicate before the line's functions are defined.

local owner_token, heir, task_id, worker, pid, call, since_us, fencing_token, hold_ms = unpack(
  redis.call("HMGET", lock, "owner_token", "heir", "task_id", "worker", "pid", "call",
    "since_us", "fencing_token", "hold_ms"))

local function refuse(holder, numbers, is_running, is_over)
  force_replication()
  local is_same = is_same_call(holder.call, own_call)
  return table.concat({"0", numbers,
    is_running and "1" or "0", is_same and "1" or "0", is_over and "1" or "0",
    kept_since(lock, owner_token, heir, hold_ms)[1] or "0", #holder.task_id, #holder.worker,
    holder.task_id .. holder.worker .. (holder.call or "")}, " ")
end

local is_kept = is_kept_lock(owner_token, heir)
local is_ours = is_kept and task_id == own_task_id
if owner_token and not is_ours then
  local is_over = is_kept and tonumber(hold_ms or 0) == 0
  local holder = {task_id = task_id, worker = worker, call = call}
  local numbers = pid .. " " .. since_us .. " " .. fencing_token
  return refuse(holder, numbers, owner_token ~= "", is_over)
end
