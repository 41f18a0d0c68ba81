-- Set the ttl of an entry that was just written. Returns nil, or the error to answer with.
local function set_ttl(key, ms)
  local answer = redis.pcall("PEXPIRE", key, ms)
  if answer ~= 1 then
    redis.call("DEL", key)  -- scripts are not rolled back: it would stay for ever
    return answer
  end
end
