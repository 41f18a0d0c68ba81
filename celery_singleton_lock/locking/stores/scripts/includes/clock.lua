local function now_in_us()
  local time = redis.call("TIME")
  return time[1] * 1000000 + time[2]
end
