"""Has a worker die in the middle of moving calls to or from a backlog; see accident_tasks.

The next worker that comes to a step dies there if the test has set the flag of that name.
"""

from __future__ import annotations

import os
import signal
import time
import traceback
from collections.abc import Callable
from functools import partial
from typing import Any

import psutil
from celery.signals import task_postrun, worker_init
from celery.worker import state as worker_state
from celery.worker.request import Request

from support.tasks.accident_tasks import client, flag, note
from support.tasks.history import KEPT_FOR
from support.waiting import wait_until

#: Where a worker can die: while calls go to their backlog, while it fetches, and while it stops.
ADDING = ("before it adds", "after it has added", "after it has acknowledged one")
FETCHING = "after it has fetched"
STOPPING = ("after it has taken calls out", "after it has requeued them")


def _note_leaving(task_id, **_):
    client().set(flag("left", f"{task_id}:{os.getpid()}"), time.time(), ex=KEPT_FOR)


def _let_early_runs_leave() -> None:
    """Before a kill: acknowledge no more runs, and wait for those that were acknowledged early.

    Until these have requeued themselves, the broker has no message of them.
    """

    def has_left(run: Any) -> bool:
        left = client().get(flag("left", f"{run.id}:{run.worker_pid}"))
        return float(left or 0) >= run.time_start

    Request.acknowledge = lambda _: None  # the main loop goes on if another thread is in the trap
    runs = [request for request in list(worker_state.active_requests) if not request.task.acks_late]
    wait_until(lambda: all(map(has_left, runs)), "no acknowledged run has a slot")


@worker_init.connect
def _lay_traps(sender, **_):
    conf = sender.app.conf
    if conf.get("is_old_release", True):  # or in a test's process, which only wants the names
        return
    from celery_singleton_lock.celery_glue.internals import finish_fetch
    from celery_singleton_lock.worker.backlog import rabbitmq, redis

    if not conf.task_acks_late:
        task_postrun.connect(_note_leaving)

    def die_if_asked(step: str, first: Callable[[], object] = lambda: None) -> None:
        if not client().delete(flag(step, conf.task_default_queue)):
            return
        _let_early_runs_leave()
        first()
        is_receiving = any(frame.name == "_brpop_read" for frame in traceback.extract_stack())
        if conf.broker_url.startswith("redis") and not is_receiving:
            # kombu loses a message that is on its way to a worker that is killed, with any task.
            sender.consumer.task_consumer.on_message = lambda _: None
            finish_fetch(sender.consumer.task_consumer.channel)
        pids = [os.getpid(), *(child.pid for child in psutil.Process().children())]
        note("death", pids, time.monotonic())
        os.killpg(0, signal.SIGKILL)

    def trap(owner: Any, name: str, before: str = "", after: str = "") -> None:
        original = getattr(owner, name)

        def with_traps(*args: Any) -> Any:
            if before:
                die_if_asked(before)
            answer = original(*args)
            if after:
                die_if_asked(after)
            return answer

        setattr(owner, name, with_traps)

    def trap_settling(broker: Any) -> None:
        settle = broker.settle

        def with_trap(self: Any, calls: Any) -> None:
            if calls:
                die_if_asked(ADDING[2], partial(settle, self, calls[:1]))
            settle(self, calls)

        broker.settle = with_trap

    for module, broker in (redis, redis.Redis), (rabbitmq, rabbitmq.RabbitMQ):
        trap(broker, "add", before=ADDING[0], after=ADDING[1])
        trap_settling(broker)
        trap(module, "note_queue", before=FETCHING)  # before Celery receives the first call
        trap(broker, "take", after=STOPPING[0])
    trap(redis.Redis, "send_back", after=STOPPING[1])
    trap(rabbitmq.RabbitMQ, "drop", before=STOPPING[1])
