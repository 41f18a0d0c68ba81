-- The commands of Redis that the scripts send, with the options that they use. Each gets its
-- arguments as strings. tests/contract/test_embedded_redis.py compares them with a real Redis.

local db = ...
local values, types, expiries, get = db.values, db.types, db.expiries, db.get
local commands, NOTHING = {}, {scores = {}}

-- How many arguments a command takes. As in Redis, -2 stands for two or more.
local ARITIES = {
  TIME = 0, EXISTS = -1, DEL = -1, PEXPIRE = 2, PTTL = 1, GET = 1, MGET = -1, SET = -2, INCR = 1,
  HGET = 2, HMGET = -2, HSET = -3, LPUSH = 2, ZADD = -3, ZREM = -2, ZCARD = 1, ZSCORE = 2,
  ZRANGE = -3,
}

local function as_text(number)
  return string.format("%.17g", number)
end

local function integer(text)
  if text ~= "0" and not string.find(text or "", "^%-?[1-9]%d*$") then
    error("ERR value is not an integer or out of range", 0)
  end
  return #text <= 15 and tonumber(text) or db.does_not_know("an integer as long as " .. text)
end

local function count(words, is_counted)
  local counted = 0
  for _, word in ipairs(words) do
    counted = counted + (is_counted(word) and 1 or 0)
  end
  return counted
end

-- Redis counts expiries in whole ms.
local function expiry_after(ms)
  return db.now_us - db.now_us % 1000 + ms * 1000
end

function commands.TIME()
  return {string.format("%d", db.now_us / 1000000), string.format("%d", db.now_us % 1000000)}
end

function commands.EXISTS(...)
  return count({...}, get)
end

function commands.DEL(...)
  return count({...}, function(key)
    local value = get(key)
    db.delete(key)
    return value
  end)
end

function commands.PEXPIRE(key, ms)
  local expiry = expiry_after(integer(ms))
  expiries[key] = get(key) and expiry
  return values[key] and 1 or 0
end

function commands.PTTL(key)
  if not get(key) then
    return -2
  end
  return expiries[key] and math.ceil((expiries[key] - db.now_us) / 1000) or -1
end

function commands.GET(key)
  return get(key, "string") or false
end

function commands.MGET(...)
  local found = {...}
  for i, key in ipairs(found) do
    found[i] = get(key) and types[key] == "string" and values[key] or false
  end
  return found
end

function commands.SET(key, value, ...)
  local options = table.concat({...}, " ")
  local ms = string.match(options, "^PX (%S+)$") or string.match(options, "^NX PX (%S+)$")
  if not ms and options ~= "" and options ~= "KEEPTTL" then
    db.does_not_know("SET with " .. options)
  elseif ms and integer(ms) <= 0 then
    error("ERR invalid expire time in 'set' command", 0)
  elseif get(key) and ... == "NX" then
    return false
  end
  if options ~= "KEEPTTL" then
    expiries[key] = ms and expiry_after(ms)
  end
  values[key], types[key] = value, "string"
  return {ok = "OK"}
end

function commands.INCR(key)
  local number = integer(get(key, "string") or "0") + 1
  values[key], types[key] = as_text(number), "string"
  return number
end

function commands.HGET(key, field)
  local hash = get(key, "hash")
  return hash and hash[field] or false
end

function commands.HMGET(key, ...)
  local hash, found = get(key, "hash"), {...}
  for i, field in ipairs(found) do
    found[i] = hash and hash[field] or false
  end
  return found
end

function commands.HSET(key, ...)
  local words, added = {...}, 0
  if #words % 2 == 1 then
    error("ERR wrong number of arguments for 'hset' command", 0)
  end
  local hash = db.get_or_make(key, "hash")
  for i = 1, #words, 2 do
    added = added + (hash[words[i]] and 0 or 1)
    hash[words[i]] = words[i + 1]
  end
  return added
end

function commands.LPUSH(key, item)
  table.insert(db.get_or_make(key, "list"), item)
  db.has_pushed = true
  return #values[key]
end

local INFINITE = {["-inf"] = -math.huge, ["+inf"] = math.huge}

local function score_in(text)
  local score = INFINITE[text] or string.find(text, "^[%d.e+-]+$") and db.to_number(text)
  return score or db.does_not_know("the score or option " .. text)
end

-- The rank of the first member that does not come before this one, from 1. For the member, false
-- stands before all with that score, and true after them.
local function rank_of(set, score, member)
  local low, high = 1, #set + 1
  while low < high do
    local middle = math.floor((low + high) / 2)
    local its_score = set.scores[set[middle]]
    if its_score < score
      or its_score == score and (member == true or member and set[middle] < member) then
      low = middle + 1
    else
      high = middle
    end
  end
  return low
end

-- Returns the score that the member had, or nil.
local function remove(set, member)
  local score = set.scores[member]
  if score then
    table.remove(set, rank_of(set, score, member))
    set.scores[member] = nil
  end
  return score
end

function commands.ZADD(key, ...)
  local counts_changes, words, counted = ... == "CH", {...}, 0
  local first = counts_changes and 2 or 1
  for i = first, #words, 2 do
    words[i] = words[i + 1] and score_in(words[i]) or db.does_not_know("ZADD with " .. words[i])
  end
  local set = db.get_or_make(key, "zset")
  for i = first, #words, 2 do
    local score, member = words[i], words[i + 1]
    local before = remove(set, member)
    table.insert(set, rank_of(set, score, member), member)
    set.scores[member] = score
    counted = counted + ((not before or counts_changes and before ~= score) and 1 or 0)
  end
  return counted
end

function commands.ZREM(key, ...)
  local set = get(key, "zset") or NOTHING
  local removed = count({...}, function(member) return remove(set, member) end)
  if not set[1] then
    db.delete(key)
  end
  return removed
end

function commands.ZCARD(key)
  return #(get(key, "zset") or NOTHING)
end

function commands.ZSCORE(key, member)
  local score = (get(key, "zset") or NOTHING).scores[member]
  return score and as_text(score) or false
end

-- The ranks of the first and the last member within two scores. "(" excludes a score.
local function ranks_by_score(set, min, max)
  local above, below = string.match(min, "^%((.*)"), string.match(max, "^%((.*)")
  return rank_of(set, score_in(above or min), above ~= nil),
    rank_of(set, score_in(below or max), below == nil) - 1
end

-- The same for two indexes. They count from 0, or back from -1.
local function ranks_by_index(set, start, stop)
  start, stop = integer(start), integer(stop)
  return math.max(1, start + 1 + (start < 0 and #set or 0)),
    math.min(#set, stop + 1 + (stop < 0 and #set or 0))
end

function commands.ZRANGE(key, from, to, ...)
  local options, with_scores = string.gsub(table.concat({...}, " "), " ?WITHSCORES$", "")
  local order, offset, most = string.match(options, "^(BYSCORE.*) LIMIT (%d+) (%d+)$")
  local set, first, last = get(key, "zset") or NOTHING
  order = order or options
  if order == "" then
    first, last = ranks_by_index(set, from, to)
  elseif order == "BYSCORE" then
    first, last = ranks_by_score(set, from, to)
  elseif order == "BYSCORE REV" then
    first, last = ranks_by_score(set, to, from)
  else
    db.does_not_know("ZRANGE with " .. options)
  end
  local found = {}
  for step = offset or 0, math.min(last - first, most and offset + most - 1 or math.huge) do
    local member = set[order == "BYSCORE REV" and last - step or first + step]
    found[#found + 1] = member
    found[#found + 1] = with_scores > 0 and as_text(set.scores[member]) or nil
  end
  return found
end

-- A script's redis.call().
function db.call(name, ...)
  local words, given, arity = {...}, select("#", ...), ARITIES[name]
  if not arity then
    db.does_not_know("the command " .. tostring(name))
  elseif given ~= arity and (arity >= 0 or given < -arity) then
    db.does_not_know(name .. " with " .. given .. " arguments")
  end
  for i = 1, given do
    local its_type = type(words[i])
    if its_type == "number" then
      words[i] = as_text(words[i])
    elseif its_type ~= "string" then
      error("ERR Lua redis lib command arguments must be strings or integers", 0)
    end
  end
  return commands[name](unpack(words))
end
