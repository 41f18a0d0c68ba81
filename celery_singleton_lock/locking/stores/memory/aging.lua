-- What let_time_pass() does. The clock stays, because callers and workers go by the same one.
-- Instead, expiries and stored times move back. ../scripts/README.md lists the kinds of keys.
--
-- What a living process would have renewed meanwhile stays as it is: the lock of a run, a place in
-- line, and the data of messages that a worker has. So do times that only name or sort something:
-- fencing tokens, generations and numbers in line.

local db = ...
local values, types, expiries = db.values, db.types, db.expiries
local passed_us
local is_running  -- by owner token, also for a workflow with a running step

local function stay() end

local function age(key)
  expiries[key] = expiries[key] and expiries[key] - passed_us
end

local function earlier(time_us)
  return string.format("%.0f", time_us - passed_us)
end

local function earlier_in_json(text)
  return (string.gsub(text, '(_us":")(%-?%d+)', function(name, us) return name .. earlier(us) end))
end

-- A function that moves back the scores of a sorted set, whose unit is so many µs.
local function scores_in(unit_us)
  return function(key)
    local scores = values[key].scores
    for member, score in pairs(scores) do
      scores[member] = score - math.floor(passed_us / unit_us)
    end
  end
end

local function json_string(key)
  values[key] = earlier_in_json(values[key])
end

local function json_fields(key)
  for field, text in pairs(values[key]) do
    values[key][field] = earlier_in_json(text)
  end
end

local function time_in_ms(key)
  values[key] = string.format("%.0f", values[key] - passed_us / 1000)
end

local DIGEST = string.rep("%x", 40)

-- What follows the bucket. The lock is left out of a key of its line, as its name may be anything.
local function kind_of(key)
  local name = string.match(key, "}:(.*)") or key
  local rest = string.match(name, "^line:.*:%*(:%a+)$")
    or string.match(name, "^line:.*:" .. DIGEST .. "(.*)")
  return rest and "line" .. rest or name
end

local function age_if_idle(key)
  if not is_running[string.match(kind_of(key), "^line:flow:(.*):")] then
    age(key)
  end
end

-- A lock, a seat, a reservation or a record of successes: see entry.lua and successes.lua.
local function age_entry(key)
  local entry = values[key]
  entry.since_us = earlier(entry.since_us)
  entry.due_us = entry.due_us and earlier(entry.due_us)
  entry.lender = entry.lender and earlier_in_json(entry.lender)
  entry.earlier = entry.earlier and earlier_in_json(entry.earlier)
  if not is_running[string.match(entry.owner_token, "^(.-)%+?$")] then
    age(key)
  end
end

-- A pattern for a kind, and what is done to such a key. The first match counts.
local RULES = {
  {"^line:paused$", age, json_string},
  {"^line:limit$", age, json_string},
  {"^line:rate$", age, json_string},
  {"^line:started$", age, json_string},
  {"^line:starts$", age, scores_in(1)},
  {"^line:starts:heirs$", age, scores_in(1000)},
  {"^line:starts:%a+$", age},
  {"^line:seats:since$", scores_in(1)},
  {"^line:flow:last$", age},
  {"^line:flow:.*:queued$", age_if_idle, scores_in(1000)},
  {"^line:flow:.*:active$", age_if_idle, time_in_ms},
  {"^line:flow:.*:%a+$", age_if_idle},
  {"^line", stay},
  {"^newest:", age, json_fields},
  {"^burst:", stay},
  {"^called:", stay},
  {"^waiting:", stay},
  {"^backlogs:", stay},
  {"^revoked", stay},
  {"", age},
}

local function apply_rule(key)
  local kind = kind_of(key)
  for _, rule in ipairs(RULES) do
    if string.find(kind, rule[1]) then
      for i = 2, #rule do
        rule[i](key)
      end
      return
    end
  end
end

local function owner_of(key)
  return types[key] == "hash" and values[key].owner_token
end

local function note_if_running(key)
  local owner, kind = owner_of(key), kind_of(key)
  local workflow = string.match(kind, "^line:flow:(.*):running$")
  if owner and string.find(owner, "[^+]$") and not string.find(kind, "^instead:") then
    is_running[owner] = true
  elseif workflow and db.call("ZRANGE", key, db.now_us / 1000, "+inf", "BYSCORE")[1] then
    is_running[workflow] = true
  end
end

-- Only kept seats have aged, so sort the seats anew, and let their guard end with the last one.
local function follow_seats(by_expiry)
  local seats = values[by_expiry]
  for _, seat in ipairs(db.call("ZRANGE", by_expiry, 0, -1)) do
    db.call("ZADD", by_expiry, math.floor((expiries[seat] or 0) / 1000), seat)
  end
  local lock = string.gsub(by_expiry, "}:line(.*):seats$", "}%1")
  if owner_of(lock) == "*" then
    expiries[lock] = expiries[seats[#seats]] or 0
  end
end

function db.grow_older(us)
  local keys = db.keys()
  passed_us, is_running = us, {}
  for _, key in ipairs(keys) do
    note_if_running(key)
  end
  for _, key in ipairs(keys) do
    if owner_of(key) then
      age_entry(key)
    elseif types[key] ~= "list" then  -- a wake-up waits for a living process
      apply_rule(key)
    end
  end
  for _, key in ipairs(keys) do
    if kind_of(key) == "line:seats" then
      follow_seats(key)
    end
  end
end
