-- Add a run to the record of its call's successes. As a rule, release.lua does that.
--
-- KEYS  record     the record
-- ARGV  success    JSON: the run, as in successes.lua
-- ARGV  record_ms  ms that the record lives from now on
-- Returns  nothing
--
-- USES  successes

successes().add(record, cjson.decode(success), record_ms)
