-- Find the success that makes a call a duplicate, as acquire.lua does. Changes nothing.
--
-- KEYS  record          the successes of the call
-- ARGV  own_due_us      when the call was due
-- ARGV  window_us       the length of its window
-- ARGV  [covers_older]  1 if a success also covers the calls that were due before it started
-- ARGV  [own_arguments] with an idempotency key: see arguments.lua
-- Returns  JSON with success and is_mismatch, as from acquire.lua; nil if the call has to run
--
-- USES  successes arguments

local success = successes().covering(record, own_due_us, window_us, covers_older)
return success and cjson.encode({
  success = success, is_mismatch = has_other_arguments(record, success.task_id, own_arguments),
})
