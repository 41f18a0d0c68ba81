"""The workers' app with tasks for long lines, in a worker that can die in the middle of a move.

Workers of fd2ca13 run it too. Settings of its own:

- ``broker_kind``, ``broker_name``: of its queue, as for ``broker_tasks.queues_of``.
- ``returned_at_stop``: how many calls a worker that stops requeues from a backlog; none by default.
- ``backlog_returns_after``: seconds after which RabbitMQ returns a call from its backlog.
"""

from __future__ import annotations

import json
import os
import signal
import time
import traceback
from collections.abc import Callable
from functools import partial
from importlib.util import find_spec
from typing import Any

import psutil
from celery import states
from celery.signals import task_postrun, worker_init
from celery.worker import state as worker_state
from celery.worker.request import Request

import celery_singleton_lock
from accident_tasks import _stay
from history import KEPT_FOR
from queue_kinds import queues_of
from waiting import DEADLINE, SHORT_TTL, wait_until
from worker_app import _client, _gate, _recorded, app, by_label, history

LIMIT = 3
#: Seconds of a body until the gate of its label is opened, so that the line stays long.
SLOW = 0.15
HAS_BACKLOGS = find_spec("celery_singleton_lock.worker.backlog") is not None

#: Where a worker can die: while calls go to their backlog, while it fetches, and while it stops.
ADDING = ("before it adds", "after it has added", "after it has acknowledged one")
FETCHING = "after it has fetched"
STOPPING = ("after it has taken calls out", "after it has requeued them")

if "broker_kind" in app.conf:
    app.conf.task_queues = queues_of(app.conf.broker_kind, app.conf.broker_name)


def work(self, label, number):
    """Has its effect at the very end."""
    with _recorded(self, label):
        _note(f"packages:{label}", os.getpid(), celery_singleton_lock.__file__)
        time.sleep(0.002 if _redis().exists(_gate(label)) else SLOW)
        while _redis().exists(_stay(label)):
            time.sleep(0.02)
        history().note_effect(label, self.request.id)


# Without results, so that only the package keeps a copy of a message from running.
in_line = partial(
    by_label,
    lock_name="worker_app.long_line",
    on_conflict="wait",
    lock_ttl=SHORT_TTL,
    lock_limit=LIMIT,
    ignore_result=True,
)
#: With Celery's defaults, a call is lost if it is killed in a slot. Tests do that only to `late`.
early = in_line(name="long_line_app.early")(work)
late = in_line(name="long_line_app.late", acks_late=True, reject_on_worker_lost=True)(work)


@task_postrun.connect
def _note_end(task, task_id, args, state, **_):
    """By now the run has released its lock, and so has left its mark for copies."""
    if task.name in (early.name, late.name) and state == states.SUCCESS:
        _note(f"successes:{args[0]}", task_id, time.monotonic())
    if task.name == early.name:
        _redis().set(_left_slot(task_id, os.getpid()), time.time(), ex=KEPT_FOR)


def _left_slot(task_id: str, pid: int) -> str:
    return f"long_line_app:left_slot:{task_id}:{pid}"


def _let_early_runs_leave() -> None:
    """Before a kill: acknowledge no more runs, and wait for those of ``early`` that have a slot.

    Celery has acknowledged these. Until they have requeued themselves, the broker has no message.
    """

    def has_left(run: Any) -> bool:
        return float(_redis().get(_left_slot(run.id, run.worker_pid)) or 0) >= run.time_start

    Request.acknowledge = lambda _: None  # the main loop goes on if another thread is in the trap
    runs = [each for each in list(worker_state.active_requests) if each.name == early.name]
    wait_until(lambda: all(map(has_left, runs)), "no acknowledged run has a slot")


def successes(label: str) -> dict[str, float]:
    """Task id → when its first run had succeeded."""
    return _noted(f"successes:{label}")


def packages(label: str) -> dict[int, str]:
    """Process → its copy of the package, for all that have run a body."""
    return {int(pid): package for pid, package in _noted(f"packages:{label}").items()}


def set_trap(queue: str, step: str) -> None:
    """Have the next worker of this queue die that comes to this step."""
    _redis().delete(f"long_line_app:deaths:{queue}")
    _redis().set(f"long_line_app:trap:{queue}:{step}", 1, ex=KEPT_FOR)


def death(queue: str) -> tuple[float, list[int]] | None:
    """When the last trap has sprung, and which processes it has killed, the main one first."""
    return _noted(f"deaths:{queue}").get("last")


def _note(name: str, field: Any, value: Any) -> None:
    key = f"long_line_app:{name}"
    _redis().pipeline().hsetnx(key, field, json.dumps(value)).expire(key, KEPT_FOR).execute()


def _noted(name: str) -> dict[str, Any]:
    found = _redis().hgetall(f"long_line_app:{name}")
    return {field: json.loads(value) for field, value in found.items()}


def _redis() -> Any:
    return _client(os.getpid())


@worker_init.connect
def _lay_traps(sender, **_):
    if not HAS_BACKLOGS:
        return
    from celery_singleton_lock.internals import finish_fetch
    from celery_singleton_lock.worker.backlog import rabbitmq, redis, stopping

    # By default, a stop would leave no backlog of a few hundred calls behind.
    stopping.RETURNED_AT_STOP = app.conf.get("returned_at_stop", 0)
    stopping.STOPS_WITHIN = DEADLINE  # on a busy machine, it would give up before a trap
    if seconds := app.conf.get("backlog_returns_after"):
        rabbitmq.RETURNS_AFTER, rabbitmq.LISTED_FOR = seconds, seconds // 10
    queue = app.conf.task_default_queue

    def die_if_asked(step: str, first: Callable[[], object] = lambda: None) -> None:
        if not _redis().delete(f"long_line_app:trap:{queue}:{step}"):
            return
        _let_early_runs_leave()
        first()
        is_receiving = any(frame.name == "_brpop_read" for frame in traceback.extract_stack())
        if app.conf.broker_url.startswith("redis") and not is_receiving:
            # kombu loses a message that is on its way to a worker that is killed, with any task.
            sender.consumer.task_consumer.on_message = lambda _: None
            finish_fetch(sender.consumer.task_consumer.channel)
        pids = [os.getpid(), *(child.pid for child in psutil.Process().children())]
        _note(f"deaths:{queue}", "last", [time.monotonic(), pids])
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
