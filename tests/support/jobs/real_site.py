"""Real schedulers and workers with the guide's recipe, and a shorter minute."""

from __future__ import annotations

import json
import time
from contextlib import contextmanager

from celery import Celery
from celery.states import READY_STATES

from redis_server import RedisServer
from support.jobs.periodic import INTERVAL, RETRY_DELAY, Body, Site, Tick
from support.patience import patient
from support.waiting import wait_until
from support.worker.local_nodes import LocalWorker, LocalWorkerNode, close_app

#: Seconds between two ticks.
SECONDS = 3


class LocalBeat(LocalWorker):
    """``celery beat``, started like a worker."""

    def command(self, *_, **__):
        return ["celery", "-A", self._app_module, "beat", "--loglevel=INFO"]


class RealSite(Site):
    """``stack`` ends all that it starts, and ``nodes`` gets each process, for its log."""

    lock_ttl = 3

    def __init__(self, scheduler, recipe, stack, new_folder, nodes):
        super().__init__()
        self._scheduler = scheduler
        self._stack = stack
        self._new_folder = new_folder
        self._nodes = nodes
        self._beats = []
        broker = stack.enter_context(RedisServer())
        self._store = stack.enter_context(RedisServer())
        self._database = stack.enter_context(broker.client())
        times = recipe.keys() - {"lock_scope"}
        self._settings = {
            "broker_url": broker.url(),
            "result_backend": broker.url(),
            "database_url": broker.url(),
            "redbeat_redis_url": broker.url(),
            "task_default_queue": "ticks",
            "singleton_store_url": patient(self._store.url()),
            "singleton_lock_ttl": self.lock_ttl * SECONDS,
            "beat_schedule": {"prices": {"task": "prices", "schedule": SECONDS}},
            "beat_max_loop_interval": 1,
            "interval": SECONDS,
            "recipe": {
                **recipe,
                **{name: recipe[name] * SECONDS / INTERVAL for name in times},
                "lock_reservation_ttl": 60 * SECONDS / INTERVAL,
                "default_retry_delay": RETRY_DELAY * SECONDS,
            },
        }
        self._app = Celery(set_as_current=False, changes=dict(self._settings))
        stack.callback(close_app, self._app)
        self.plan()

    def now(self):
        return time.time() / SECONDS

    def plan(self, duration=0.01, failures=0, is_retried=False):
        plan = {"duration": duration, "failures": failures, "is_retried": is_retried}
        self._database.set("plan", json.dumps(plan))

    def start_beat(self, delays=(0,), clock_ahead=0):
        own = {"beat_scheduler": self._scheduler, "delays": delays, "clock_ahead": clock_ahead}
        # A schedule of its own, or RedBeat's lock would keep a second beat from sending at all.
        own["redbeat_key_prefix"] = f"beat-{len(self._beats)}:"
        self._beats.append(self._start(LocalBeat, self._settings | own))

    def run_now(self):
        tick = Tick(self._app.send_task("prices").id, self.now(), beat=None)
        self._database.rpush("sent", json.dumps(tick))

    def start_worker(self, processes):
        self._processes = processes
        self._worker = self._start(LocalWorker, self._settings, concurrency=processes)
        self._worker.ready()

    def kill_worker(self):
        (name,) = wait_until(lambda: self._database.hkeys("bodies"), "a body runs")
        self._worker.kill()
        self._database.hset("bodies", name, self.now())
        self._app.backend.mark_as_revoked(json.loads(name)[0])  # so that finish() does not wait

    def occupy_processes(self, duration):
        for _ in range(self._processes):
            self._app.send_task("other", (duration,), ignore_result=True)

    @contextmanager
    def store_down(self):
        self._store.kill()
        yield
        self._store.restart()

    def queued(self):
        return self._database.llen("ticks")

    def purge(self):
        self._database.delete("ticks")

    def wait_for_ticks(self, number):
        enough = len(self._ticks()) + number
        wait_until(lambda: len(self._ticks()) >= enough, f"beat has sent {enough} ticks")

    def wait(self, duration):
        time.sleep(duration * SECONDS)

    def finish(self):
        wait_until(
            lambda: len({tick.beat for tick in self._ticks()} - {None}) == len(self._beats),
            "all send",
        )
        for beat in self._beats:
            beat.kill()
        ticks = self._ticks()
        ids = [tick.task_id for tick in ticks if tick.task_id]
        state = self._app.backend.get_state
        wait_until(lambda: READY_STATES.issuperset(map(state, ids)), "each tick has ended")
        bodies = []
        for name, end in self._database.hgetall("bodies").items():
            task_id, start, retries = json.loads(name)
            if task_id in ids:  # a beat may have been killed before it noted its last tick
                bodies.append(Body(task_id, start, float(end), retries))
        return ticks, bodies

    def _ticks(self):
        return [Tick(*json.loads(tick)) for tick in self._database.lrange("sent", 0, -1)]

    def _start(self, kind, settings, **options):
        process = kind(
            self._new_folder(), settings, app_module="support.apps.periodic_app", **options
        )
        self._stack.callback(process.teardown)
        self._nodes.append(LocalWorkerNode(process, self._app))
        return process
