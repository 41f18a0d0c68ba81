"""A real Redis whose scripts go by a clock that the test moves. A busy machine changes nothing."""

from __future__ import annotations

import json
from functools import cache
from hashlib import sha1

from support.fake_clock import FakeClock
from support.patience import change_script_calls

#: Comes before each script. The time is its last argument, and "expiries" says when keys expire.
#: Their real ttl is a day: it only shows whether a key still has an expiry.
#: A ttl of 1 ms deletes the key at once, as Redis 6.2 does if its clock ticks just then.
PRELUDE = """
local real, test_us = redis, tonumber(table.remove(ARGV))
local function by_test_clock(call)
  return function(command, key, ...)
    local words, now_ms = {...}, math.floor(test_us / 1000)
    if command == "TIME" then
      return {tostring(math.floor(test_us / 1000000)), tostring(test_us % 1000000)}
    elseif command == "PTTL" and call("PTTL", key) > 0 then
      return call("ZSCORE", "expiries", key) - now_ms
    elseif command == "PEXPIRE" or (command == "SET" and words[2] == "PX") then
      call("ZADD", "expiries", now_ms + words[#words], key)
      words[#words] = tonumber(words[#words]) > 1 and 86400000 or 0
    end
    return call(command, key, unpack(words))
  end
end
local redis = {call = by_test_clock(real.call), pcall = by_test_clock(real.pcall)}
"""
#: Surrounds each script. One that puts off a wake-up has to send it before it ends, by any path.
WAKES_ITS_HEIRS = """
local unwoken = {}
local answer = (function()
%s
end)()
assert(not unwoken[1], "the script has ended without wake_heirs()")
return answer
"""
EXPIRIES = """
local found = {}
for _, key in ipairs(redis.call("KEYS", "singleton:*")) do
  found[key] = redis.call("PTTL", key) > 0 and redis.call("ZSCORE", "expiries", key) or "inf"
end
return cjson.encode(found)
"""


class StoppedTime(FakeClock):
    """The clock of one Redis. It moves on by ``tick`` seconds with each script.

    For snapshots, ``client`` must not decode its answers.
    """

    def __init__(self, client, now=1_000.0, tick=0.0):
        super().__init__(now)
        self.client, self._tick = client, tick

    def govern(self, module, monkeypatch):
        """Have the ``RedisStore`` of this module go by this clock, and never block."""
        pop = module.RedisStore.await_call

        def with_time(asked):
            self.now += self._tick
            values = (*asked.values, int(self.now * 1_000_000))
            return asked._replace(script=_with_prelude(asked.script), values=values)

        def pop_at_once(store, box, _):
            return pop(store, box, 1.0) if self.client.exists(box) else None

        change_script_calls(with_time, monkeypatch.setattr, module)
        monkeypatch.setattr(module.RedisStore, "await_call", pop_at_once)

    def start_again(self):
        """Delete all data, and set the clock back."""
        super().__init__()
        self.client.flushdb()

    def expiries(self):
        """Each key, and the time in seconds at which it expires."""
        found = json.loads(self.client.eval(EXPIRIES, 0))
        return {key: float(at_ms) / 1000 for key, at_ms in found.items()}

    def advance(self, seconds):
        """Let time pass, and keys expire."""
        super().advance(seconds)
        if expired := [key for key, at in self.expiries().items() if at < self.now]:
            self.client.delete(*expired)

    def snapshot(self):
        """All data, for :meth:`come_back_with`."""
        client = self.client
        return [(key, max(0, client.pttl(key)), client.dump(key)) for key in client.scan_iter()]

    def come_back_with(self, snapshot):
        """Do what a restart does."""
        self.client.flushdb()
        for entry in snapshot:
            self.client.restore(*entry)
        self.advance(0)


@cache
def _with_prelude(script):
    source = PRELUDE + WAKES_ITS_HEIRS % script.source.replace("local unwoken = {}", "")
    return script._replace(source=source, sha=sha1(source.encode()).hexdigest())
