"""Puts one call of each recipe in the same place, causes a mishap, and watches what users see."""

from __future__ import annotations

import time
from contextlib import ExitStack
from functools import partial

from celery import states

from celery_singleton_lock import locks
from support.lapsing import LIST
from support.waiting import DEADLINE, wait_until

SLOTS = 10
#: Seconds for which Redis is down.
OUTAGE = 3.0
#: Seconds until a retry is due, in which the mishap has to begin.
RETRY_DELAY = 8.0
#: How many calls are ahead of one in a backlog. A worker keeps 50, and fetches 4 for each slot.
AHEAD = 120


class Scene:
    """The worker "one" has the calls, and the worker "other" comes after the mishap.

    Attributes:
        this: Recipe → the task id of the call that the mishap hits.
        others: Recipe → the task ids of the later calls with the same lock.
    """

    def __init__(self, shop, recipes, server, launch_worker):
        self.shop = shop
        self.tasks = [shop.app.tasks[name] for name in recipes]
        self.server = server
        self.launch_worker = launch_worker
        self.this = {}
        self.others = {name: [] for name in recipes}
        self.held = ExitStack()
        self.one = None
        self.other = None
        self.reads_all_queues = True

    def start(self, name, queues, concurrency=SLOTS, **options):
        worker = self.launch_worker(self.shop, name, queues, concurrency=concurrency, **options)
        assert worker.ready()
        return worker

    def send(self, stop=""):
        for task in self.tasks:
            link = self.shop.ship.si(task.name) if task.name == "linked_order" else None
            self.this[task.name] = publish(task, "this", headers={"stop": stop}, link=link)

    def state(self, task_id):
        return self.shop.app.backend.get_state(task_id)

    def wait_for_gates(self):
        for task in self.tasks:
            name = f"{task.name} at the gate"
            (self.this[task.name],) = wait_until(lambda name=name: self.shop.notes(name), name)

    def count_at_gates(self):
        return sum(len(self.shop.notes(f"{name} at the gate")) for name in ("export", *self.others))

    def fill_slots(self):
        for _ in range(SLOTS - self.count_at_gates()):
            self.shop.export.delay()
        wait_until(lambda: self.count_at_gates() == SLOTS, "the worker is busy")

    def wait_for_receipts(self, count):
        texts = [f"[{task_id}] received" for task_id in self.this.values()]
        wait_until(lambda: min(map(self.one.logs().count, texts)) >= count, "all are received")

    # --- where the call is ---

    def inside_delay(self):
        self.one = self.start("one", "celery")
        for task in self.tasks:
            self.shop.view.delay(task.name)
        self.wait_for_gates()

    def queued(self):
        self.send()

    def just_received(self):
        self.one = self.start("one", "celery")
        self.fill_slots()
        self.send()
        self.wait_for_receipts(1)
        time.sleep(0.1)

    def parked(self, ahead=0):
        self.one = self.start("one", "celery")
        for task in self.tasks:
            self.held.enter_context(task.lock("concert", "this"))
            for number in range(ahead):
                publish(task, f"earlier {number}")
        self.send()
        keys = [task.lock("concert", "this").key for task in self.tasks]
        status = locks(self.shop.app).status
        wait_until(lambda: all(status(key).waiting > ahead for key in keys), "all calls wait")
        time.sleep(0.1)

    def in_a_backlog(self):
        self.parked(AHEAD)
        assert not any(task_id in self.one.logs() for task_id in self.this.values())

    def running(self, stop="running"):
        self.one = self.start("one", "celery")
        self.send(stop)
        self.wait_for_gates()
        time.sleep(2)  # so that it no longer counts as just received

    def finished(self):
        self.running("finished")

    def awaiting_retry(self):
        self.one = self.start("one", "celery")
        self.send("retry")
        self.wait_for_receipts(2)
        time.sleep(2)

    # --- what happens ---

    def killed(self):
        self.one.kill()
        self.one = None
        self.open_gates()

    def busy(self):
        if self.one:
            self.fill_slots()
        else:
            self.reads_all_queues = False

    def purged(self):
        if states.RETRY in map(self.state, self.this.values()):
            self.one.kill("SIGTERM")  # or the retries would not be in the queue
            self.one.container.wait_for_exit()
            self.one = None
        self.shop.app.control.purge()
        self.open_gates()

    def restart(self):
        self.server.kill()
        self.open_gates()
        time.sleep(OUTAGE)
        self.server.restart()

    def short_restart(self, in_outage=lambda: None):
        """Redis is back as soon as the worker "one" has missed it. The gates stay closed."""
        misses = self.one.logs().count("Cannot connect")
        connections = self.one.logs().count("Connected to")
        self.server.kill()
        wait_until(lambda: self.one.logs().count("Cannot connect") > misses, "it has noticed")
        in_outage()
        self.server.restart()
        if self.one:
            wait_until(partial(self.has_reconnected, connections), "it is back")

    def has_reconnected(self, connections):
        """A worker that loses Redis again while it is connecting does not log its next success."""
        if self.one.logs().count("Connected to") > connections:
            return True
        with self.server.client() as broker:
            return broker.pubsub_numpat() > 0  # it listens for remote commands

    # --- two mishaps, the second during the recovery from the first ---

    def killed_then_the_restorer_too(self):
        restorer = self.kill_beside_a_restorer()
        with self.server.client() as broker:
            entries = broker.zcard(LIST)
            give_up_at = time.monotonic() + DEADLINE
            while broker.zcard(LIST) == entries:  # without a pause, to hit the restore
                assert time.monotonic() < give_up_at
        restorer.kill()

    def killed_then_redis_is_full(self):
        restorer = self.kill_beside_a_restorer()
        with self.server.client() as broker:
            broker.config_set("maxmemory", 1)
            restorer.wait_for_log("The broker refused")
            broker.config_set("maxmemory", 0)

    def killed_then_restart(self):
        self.kill_beside_a_restorer()
        time.sleep(25)  # so that the entries lapse during the outage, or just after it
        self.restart()

    def kill_beside_a_restorer(self):
        restorer = self.start("restorer", "unused", concurrency=1)
        self.killed()
        return restorer

    def restart_then_killed_in_the_outage(self):
        self.short_restart(in_outage=self.killed)

    def restart_then_killed(self):
        self.short_restart()
        time.sleep(2)  # so that no call counts as just received
        self.killed()

    def restart_twice(self):
        self.short_restart()
        self.short_restart()
        self.open_gates()

    # --- afterwards ---

    def open_gates(self):
        self.shop.note("open")

    def add_free_worker(self):
        self.other = self.start("other", "celery,others" if self.reads_all_queues else "others")
        self.held.close()

    def end_being_busy(self):
        self.open_gates()
        self.shop.app.control.add_consumer("celery")

    def has_ended(self, name):
        """Whether the caller of this call has an error, or the work of the call is done."""
        return bool(self.shop.notes(f"{name} has raised")) or self.is_served(self.this[name])

    def has_outcome(self, name):
        return self.state(self.this[name]) in states.READY_STATES

    def is_served(self, task_id):
        """Whether a call has succeeded, or was skipped because an equal one has."""
        meta = self.shop.app.backend.get_task_meta(task_id)
        if meta["status"] == states.REVOKED:
            return self.state(meta["result"].holder.task_id) == states.SUCCESS
        return meta["status"] == states.SUCCESS

    def have_others_gone_on(self, name):
        """Whether a later call has got past the lock. If not, its user sends one more."""
        sent = self.others[name]
        for task_id in set(sent) - {self.this[name]}:
            meta = self.shop.app.backend.get_task_meta(task_id)
            holder = getattr(meta["result"], "holder", None)
            if meta["status"] == states.SUCCESS or getattr(holder, "state", "") == "succeeded":
                return True
        # To a queue of their own, because a busy worker would prefetch them, with any task.
        sent.append(publish(self.shop.app.tasks[name], f"later {len(sent)}", queue="others"))
        return False


def publish(task, buyer, **options):
    """Send a call of a task. Only orders differ from buyer to buyer: other calls are equal."""
    who = buyer if task.lock_args or task.name == "key_only" else "this"
    result = task.apply_async(("concert", who), **options)
    result.backend.remove_pending_result(result)
    result.backend = None
    return result.id
