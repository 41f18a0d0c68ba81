-- The data of the stand-in for Redis. Each file gets the table db, and adds its part to it.
--
-- A string is a string, a hash is a table, and a list is an array with its head at the end. A
-- sorted set is the array of its members in order, and has a table of their scores.

local db = ...
local values, types, expiries = {}, {}, {}  -- by key; expiries are in µs
db.values, db.types, db.expiries, db.now_us = values, types, expiries, 0

-- Fail at something that Redis may know. This is noted too, because a script may catch the error.
function db.does_not_know(what)
  db.unknown = db.unknown or what
  error(what, 0)
end

function db.delete(key)
  values[key], types[key], expiries[key] = nil, nil, nil
end

-- The value of a key, or nil. If a type is given, the key has to be of that type.
function db.get(key, its_type)
  local expiry = expiries[key]
  if expiry and expiry <= db.now_us then
    db.delete(key)
  elseif its_type and (types[key] or its_type) ~= its_type then
    error("WRONGTYPE Operation against a key holding the wrong kind of value", 0)
  end
  return values[key]
end

function db.get_or_make(key, its_type)
  if not db.get(key, its_type) then
    values[key], types[key] = its_type == "zset" and {scores = {}} or {}, its_type
  end
  return values[key]
end

-- All keys, without those that have expired. These are deleted.
function db.keys()
  local keys = {}
  for key in pairs(values) do
    keys[#keys + 1] = db.get(key) and key
  end
  return keys
end

-- As tonumber(), which wants a decimal comma if the program has chosen such a locale.
function db.to_number(text)
  return tonumber(text) or tonumber((string.gsub(text, "%.", ",")))
end
