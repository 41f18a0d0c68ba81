-- Whether two digests are of the same call. Each may have the prefixes UNSTORED and UNSURE of
-- stores/constants.py.
local function is_same_call(one, other)
  local digest = string.gsub(one or "", "^[-~]+", "")
  return digest ~= "" and digest == string.gsub(other or "", "^[-~]+", "")
end
