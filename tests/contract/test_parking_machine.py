"""Runs that wait for their lock, on a real Redis: whatever happens, none is lost."""

from __future__ import annotations

import time

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.stateful import run_state_machine_as_test

from celery_singleton_lock.locking.stores import store_from_url
from parked_fleet import without_threads
from parking_machine import ParkingMachine

pytestmark = pytest.mark.usefixtures(without_threads.__name__)

#: Makes ARGV[1] ms pass for all keys that expire, and for those who are due at some time.
PASS_TIME = """
local passed = tonumber(ARGV[1])
for _, key in ipairs(redis.call("KEYS", "*")) do
  local left = redis.call("PTTL", key)
  if left > 0 and redis.call("TYPE", key).ok == "string" then
    local packed = redis.call("GET", key)
    if string.sub(packed, 1, 1) == "{" then
      local place = cjson.decode(packed)
      if place.due_ms > 0 then
        place.due_ms = place.due_ms - passed
        redis.call("SET", key, cjson.encode(place), "KEEPTTL")
      end
    end
  end
  if left > 0 then
    redis.call("PEXPIRE", key, string.format("%.0f", left - passed))
  end
end
"""


class ServersClock:
    """Callable as a clock; the time of a Redis server passes only in the test."""

    def __init__(self, client):
        self._pass_time = client.register_script(PASS_TIME)
        self._ahead = 0.0

    def __call__(self):
        return time.time() + self._ahead

    def advance(self, seconds):
        self._ahead += seconds
        if seconds >= 0.001:
            self._pass_time(args=[round(seconds * 1000)])


def test_nobody_is_lost_and_no_two_have_the_lock_whatever_happens(redis_server, monkeypatch):
    client = redis_server.client()
    store = store_from_url(redis_server.url(), "")
    hear = store.await_call
    monkeypatch.setattr(store, "await_call", lambda box, _: client.exists(box) and hear(box, 1.0))

    def machine():
        client.flushdb()
        return ParkingMachine(store, ServersClock(client))

    try:
        run_state_machine_as_test(
            machine,
            settings=settings(
                max_examples=settings().max_examples // 2,
                suppress_health_check=list(HealthCheck),
            ),
        )
    finally:
        store.close()
        client.close()
