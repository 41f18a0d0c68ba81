-- The place that park.lua stores for a process; false if the process leaves the line.

local own_place = packed_runs ~= "" and {
  worker = own_worker, pid = own_pid, due_ms = 0, served = 0, calls = calls,
  runs = cjson.decode(packed_runs), waiting = tonumber(waiting),
}
