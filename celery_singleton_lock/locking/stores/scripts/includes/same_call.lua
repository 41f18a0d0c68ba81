-- Whether another run, with the digest its_call, does all the work of the run with this call: see
-- Claimant in stores/data.py. A run without a follow-up needs none from the other.
local function is_same_call(its_call, call)
  local its_digest, its_follow_up = string.match(its_call or "", "^[-~]*([^+]*)(.*)")
  local digest, follow_up = string.match(call or "", "^[-~]*([^+]*)(.*)")
  return digest ~= "" and digest == its_digest and (follow_up == "" or follow_up == its_follow_up)
end
