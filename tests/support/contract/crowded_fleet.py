"""The simulated fleet with the package's own ``WaitReporter``, and with a real Redis.

Redis goes by the fleet's clock, so places lapse and hand-overs expire, and each run of a test has
the same counts. Only the threads are models: a request takes its thread ``REQUEST`` seconds.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from types import SimpleNamespace

from celery_singleton_lock.locking.stores import redis as redis_store
from celery_singleton_lock.worker.waiting import parking, reporter
from support.contract.stopped_time import StoppedTime
from support.patience import change_script_calls
from support.unit.simulated_fleet import Fleet, key_of

#: Seconds. So slow that 500 locks outlast a heartbeat, as 5,000 do on a busy machine.
REQUEST = 0.002
EXPIRE = """
for _, key in ipairs(redis.call("ZRANGE", "expiries", "-inf", "(" .. ARGV[1], "BYSCORE")) do
  redis.call("ZREM", "expiries", key)
  if redis.call("PTTL", key) > 0 then
    redis.call("DEL", key)
  end
end
"""
SCRIPTS = {
    redis_store.line.PARK.sha: "report",
    redis_store.line.DOZE_ON.sha: "doze on",
    redis_store.line.DECLINE.sha: "decline",
}


class Clock(StoppedTime):
    """Keys expire only in :meth:`expire`, because a look at all of them would take too long."""

    def advance(self, seconds):
        self.now += seconds

    def expire(self):
        self.client.eval(EXPIRE, 0, round(self.now * 1000))


class Background:
    """The thread that runs a worker's jobs."""

    def __init__(self, worker):
        self._worker, self._fleet, self._jobs = worker, worker.fleet, deque()

    def run(self, job):
        self._jobs.append((job, self._fleet.clock()))
        if len(self._jobs) == 1:
            self._worker.call_after(reporter.ASIDE, self._begin)
        return SimpleNamespace(wait=bool)

    def _begin(self):
        fleet, (job, queued_at) = self._fleet, self._jobs[0]
        fleet.longest_job_wait = max(fleet.longest_job_wait, fleet.clock() - queued_at)
        before = fleet.requests.total()
        job()
        self._worker.call_after(REQUEST * (fleet.requests.total() - before), self._end)

    def _end(self):
        self._jobs.popleft()
        if self._jobs:
            self._worker.call_after(reporter.ASIDE, self._begin)


class Reporter(reporter.WaitReporter):
    """Its listener never blocks, and is called by the fleet."""

    def __init__(self, locks, *args):
        locks.background, locks.is_ready = Background(locks.worker), lambda: True
        super().__init__(locks, *args)
        self._fleet, self._busy_until, self._seen = locks.worker.fleet, 0.0, 0
        self._home = locks.worker

    def _listen_for(self, key):
        pass

    def listen(self):
        fleet = self._fleet
        if fleet.clock() < self._busy_until or self._seen == fleet.requests.total():
            return  # without a request since the last look, there is no new wake-up
        if wakeup := self._store.await_call(self._store.box_of(self._process_name, key_of(0)), 0.0):
            fleet.requests["wake-up"] += 1
            self._busy_until = fleet.clock() + REQUEST
            self._home.call_after(REQUEST, self._handle_wakeup, wakeup)
        else:
            self._seen = fleet.requests.total()


class CrowdedFleet(Fleet):
    """A fleet for runs of many locks.

    Attributes:
        requests: How many the store has had of each kind.
        longest_job_wait: The most seconds that a job has waited for a background thread.
    """

    def __init__(self, monkeypatch, store, client, broker):
        client.flushall()
        clock = Clock(client)
        change_script_calls(self._count, monkeypatch.setattr)
        clock.govern(redis_store, monkeypatch)
        super().__init__(monkeypatch, broker, seed=0, store=store, clock=clock)
        self.requests, self.longest_job_wait, self._expired_at = Counter(), 0.0, -math.inf
        monkeypatch.setattr(parking, "WaitReporter", Reporter)
        monkeypatch.setattr(reporter, "time", SimpleNamespace(monotonic=clock, sleep=bool))

    def _count(self, call):
        self.requests[SCRIPTS.get(call.script.sha, "other")] += 1
        return call

    def _after_event(self):
        if self.clock() > self._expired_at + 0.05:
            self._expired_at = self.clock()
            self.clock.expire()
