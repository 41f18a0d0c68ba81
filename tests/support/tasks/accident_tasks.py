"""The tasks of the accident runner, and what their bodies write down; see worker_app.

A worker has only the tasks that the setting ``accident_ways`` names, because one workflow task
changes how all tasks of its app run.
"""

from __future__ import annotations

import json
import math
import os
import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

import billiard.pool
import redis
from celery import Celery, bootsteps, chain, chord, group, states
from celery.concurrency.asynpool import AsynPool
from celery.exceptions import Retry
from celery.signals import task_postrun
from celery.worker.consumer.tasks import Tasks

import celery_singleton_lock
from celery_singleton_lock import LeaseLostError, SingletonTask, StoreError, locks
from support.apps import worker_app
from support.apps.worker_app import LONGEST_HOLD, _client, _gate, _wait_at_gate
from support.tasks.dying import wait_until_accepted
from support.tasks.history import KEPT_FOR

#: A body that takes so many seconds runs until the gate of its label is opened.
GATED = LONGEST_HOLD
#: A worker prints this once it has been told to stop.
RECEIVES_NO_MORE = "This worker receives no more messages"
#: The ways with a rate allow so many starts in a second, or in their ``period``.
RATE = 5
#: Seconds of a back-off, of a minimum hold, and of ``lock_debounce``.
BACK_OFF, HOLD, DEBOUNCE = 1.0, 2.0, 0.7


class ArrivesLate(SingletonTask):
    """A run whose task id has the flag "late" waits at a gate before it asks for its lock."""

    def before_start(self, task_id, args, kwargs):
        if client().delete(flag("late", task_id)):  # only once, so that its copies go on
            _wait_at_gate(task_id)
        super().before_start(task_id, args, kwargs)


_WAIT = {"on_conflict": "wait"}
_ONCE = {"lock_scope": "one_in_total"}
_RATE = {**_WAIT, "lock_rate": f"{RATE}/s"}
_WORKFLOW = {**_WAIT, "lock_scope": "workflow"}
_PACED = {**_WAIT, "lock_limit": 2, "lock_rate": f"{RATE}/2s", "period": 2}
#: A way of locking → the options of its task. Each has a lock name of its own unless it says
#: otherwise, so that it can be paused alone. ``attempts``, ``stages`` and ``canvas`` are for
#: :func:`work`.
WAYS: dict[str, dict[str, Any]] = {
    **{
        policy: {"on_conflict": policy}
        for policy in ("wait", "skip", "fail", "join", "rerun", "debounce", "interrupt")
    },
    **{
        f"once_or_{policy}": {**_ONCE, "on_conflict": policy}
        for policy in ("wait", "skip", "fail", "join")
    },
    "one_queued": {"lock_scope": "one_queued_one_running"},
    "retry": {**_WAIT, "lock_on_retry": "hold", "attempts": 2},
    "limit": {**_WAIT, "lock_limit": 3},
    "limit_or_skip": {"on_conflict": "skip", "lock_limit": 2},
    # A release without rates refuses math.inf.
    "rate": {**_RATE, "lock_limit": math.inf},
    "rate_and_limit": {**_RATE, "lock_limit": 3},
    "rate_and_lock": {**_RATE, "lock_limit": 1},
    "workflow": {**_WORKFLOW, "canvas": "random"},
    "paced_workflow": {
        **_WORKFLOW,
        **_PACED,
        "attempts": 2,
        "canvas": "group(inner, inner_too, backing_off, plain)",
    },
    "paced_step": {**_PACED, "lock_name": "accident.paced_workflow"},
    "held_workflow": {**_WORKFLOW, "lock_min_hold_from_start": HOLD, "canvas": "plain | plain_too"},
    "interrupt_stages": {"on_conflict": "interrupt", "stages": 5},
    "interrupt_successors": {**_WORKFLOW, "on_conflict": "interrupt", "stages": 4},
    "interrupt_debounced": {"on_conflict": "interrupt", "lock_debounce": DEBOUNCE},
    "rerun_retried": {"on_conflict": "rerun", "attempts": 2},
    "join_retried": {"on_conflict": "join", "attempts": 2},
    "once_retried": {**_ONCE, **_WAIT, "attempts": 2},
    # The manual's recipes, with "once_or_skip" for unique tasks.
    "order": {**_ONCE, **_WAIT, "lock_duplicate_window": "1h"},
    "webhook": {**_WAIT, "lock_duplicate_window": "3d"},
    "periodic": {"on_conflict": "skip", "lock_duplicate_window": 0.4},
    # Without results, only the package keeps a copy of a message from running.
    "long_line": {**_WAIT, "lock_limit": 3, "ignore_result": True},
    "whole_line": {**_WAIT, "lock_name": "accident.long_line", "lock_ttl": LONGEST_HOLD},
    **{
        f"shared_{policy}": {"on_conflict": policy, "lock_name": "accident.shared"}
        for policy in ("wait", "skip", "fail", "join", "rerun")
    },
    "shared_late": {"on_conflict": "skip", "lock_name": "accident.shared", "base": ArrivesLate},
}


class Run(NamedTuple):
    """One execution of a body. Times are ``time.monotonic()``.

    Attributes:
        is_old: Whether an earlier release ran it.
        fencing_token: Of its lease; 0 for a plain step of a workflow.
        workflow: The fencing token of the workflow of which it is a step.
        message: The name that its message has as a step. Task ids are used again, but not these.
        stage: How many replacements or successors of its call came before it.
        start_us: ``start`` on the clock of fencing tokens, which is µs since the epoch.
        end: Infinite while it runs, and after a kill.
        is_done: Whether it has done all its work, and no retry or further stage follows.
        had_lock: False if it is a step, and its lock was free when it ended.
        was_on_deck: Whether it went to its slot before its turn, and got the lock there.
    """

    task_id: str
    root_id: str
    label: str
    pid: int
    is_old: bool
    retries: int
    fencing_token: int
    workflow: int
    message: str
    stage: int
    start_us: float
    start: float
    end: float = math.inf
    is_done: bool = False
    had_lock: bool = True
    was_interrupted: bool = False
    was_on_deck: bool = False

    @property
    def is_inner(self) -> bool:
        """Whether it is a step or a retry that had the inner lock of its workflow."""
        return bool(self.workflow and self.fencing_token)


def client() -> redis.Redis:
    """The Redis with notes, flags and gates."""
    return _client(os.getpid())


def flag(name: str, of: str) -> str:
    """The key by which a test tells workers something about a label, a call or a queue."""
    return f"accident_tasks:{name}:{of}"


def note(kind: str, *values: Any) -> None:
    """In a worker, append to the one list from which its test reads all that has happened."""
    key = flag("notes", worker_app.app.conf.task_default_queue)
    client().pipeline(False).rpush(key, json.dumps([kind, *values])).expire(key, KEPT_FOR).execute()


def name_of(way: str) -> str:
    """The name of its task."""
    return f"accident_tasks.{way}"


def define(app: Celery, ways: list[str]) -> None:
    """Give a worker's or a caller's app the tasks of these ways."""
    for way in ways:
        options = {"base": SingletonTask, "lock_name": f"accident.{way}", **WAYS[way]}
        app.task(name=name_of(way), bind=True, shared=False, lock_args="label", **options)(work)
    app.task(name=name_of("step"), bind=True, shared=False)(step)


def work(self, label, seconds, number=0, canvas="", stage=0, backs_off=False):
    """Takes so long, or until its gate is open. With the text of a canvas, it goes on as that."""
    request, has_stages_left = self.request, stage + 1 < getattr(self, "stages", 1)
    if seconds == GATED:
        wait_until_accepted()  # so that Celery notices if the test kills it
    with _recorded(self, label, self.lease.fencing_token, stage) as ending:
        _take(label, seconds)
        if request.retries + 1 < getattr(self, "attempts", 1):
            raise self.retry(countdown=0.5)
        if backs_off and not request.retries:
            _back_off(self, label)
        ending["is_done"] = not has_stages_left
    steps, inner = self.app.tasks[name_of("step")], self.app.signature(name_of("paced_step"))
    if has_stages_left:
        following = self.si(label, seconds, number, stage=stage + 1)
        if self.lock_scope != "workflow":
            return self.replace(following)
        steps.delay(label, 0)
        # If a kill makes this stage run again, it publishes a copy and not a second successor.
        return following.apply_async(task_id=f"{request.root_id}+{stage + 1}").id
    if not canvas:
        return request.root_id
    names = {"chain": chain, "chord": chord, "group": group, "errback": steps.si(label, 0, True)}
    for name in ("inner", "inner_too", "backing_off"):
        names[name] = inner.clone((label, seconds), {"backs_off": name == "backing_off"})
    parts = defaultdict(lambda: steps.si(label, seconds), names)
    return self.replace(eval(canvas, {}, parts) | steps.si(label, 0))


def _back_off(self: Any, label: str) -> None:
    began = time.monotonic()
    try:
        raise self.back_off(BACK_OFF)
    except Retry:
        note("back_off", label, time.time() * 1e6, began + BACK_OFF)
        raise


def step(self, label, seconds, is_errback=False):
    """A part of a workflow, and a plain task."""
    header = (self.request.headers or {}).get("singleton_workflow")
    if header or not is_errback:  # the errbacks of a refused step run without the lock
        with _recorded(self, label, 0) as ending:
            _take(label, seconds)
            with suppress(StoreError):
                ending["had_lock"] = bool(header and locks(self.app).holders(header[1][0]))


def _take(label: str, seconds: float) -> None:
    until = time.monotonic() + seconds
    while True:
        is_open, stays = client().mget(_gate(label), flag("stay", label))
        left = until - time.monotonic()
        if not stays and (is_open or left <= 0):
            return
        time.sleep(left if 0 < left < 0.1 else 0.1)


def _was_on_deck(self: Any) -> bool:
    if not isinstance(self, SingletonTask):
        return False
    return celery_singleton_lock.body.run.Run.of(self).delivery.deck_ticket > 0


@contextmanager
def _recorded(self: Any, label: str, token: int, stage: int = 0) -> Iterator[dict]:
    request, is_old, ending = self.request, self.app.conf.is_old_release, {}
    who = request.id, request.root_id, label, os.getpid(), is_old, request.retries
    header = (request.headers or {}).get("singleton_workflow")
    as_step = (header[1][4], header[0]) if header else (0, "")
    run = Run(*who, token, *as_step, stage, time.time() * 1e6, time.monotonic())
    run = run._replace(was_on_deck=_was_on_deck(self))
    try:
        try:
            note("run", *run)
            yield ending
            ending.setdefault("is_done", True)
        finally:
            note("run", *run._replace(end=time.monotonic(), **ending))
    except LeaseLostError:  # an interrupt can come in the middle of a note
        _client.cache_clear()
        note("run", *run._replace(end=time.monotonic(), was_interrupted=True, **ending))
        raise


def _note_success(task, task_id, state, **_):
    """By now the run has released its lock, and so has left its mark for copies.

    Unless a cold shutdown has ended it after its body. Celery reports SUCCESS then too, but may not
    have stored the result, so the run leaves no mark, as the manual says.
    """
    is_cut_short = isinstance(sys.exc_info()[1], SystemExit)
    if state == states.SUCCESS and isinstance(task, SingletonTask) and not is_cut_short:
        note("success", task_id, time.monotonic())


class AnnouncesItsStop(bootsteps.Step):
    """Prints a line once a worker that stops has cancelled its consumer, while runs still go on.

    It wraps Celery's step, because steps that depend on that one stop earlier. RabbitMQ still
    delivers messages then.
    """

    def create(self, consumer):
        """Called once, when the worker starts."""
        cancel = Tasks.stop

        def cancel_and_announce(step, consumer):
            cancel(step, consumer)
            print(RECEIVES_NO_MORE, flush=True)

        Tasks.stop = cancel_and_announce


def _track_unless_gone(pool, child, hub, track=AsynPool._track_child_process):
    """Celery ends a worker that reconnects while a child has exited but is not yet replaced."""
    if getattr(child, "_sentinel_poll", 0) is not None:
        track(pool, child, hub)


if _ways := worker_app.app.conf.get("accident_ways"):
    define(worker_app.app, _ways)
    task_postrun.connect(_note_success)
    worker_app.app.steps["consumer"].add(AnnouncesItsStop)
    AsynPool._track_child_process = _track_unless_gone
    # If a run ends just when its worker is told to stop, billiard would wait for 30 s.
    billiard.pool.GUARANTEE_MESSAGE_CONSUMPTION_RETRY_LIMIT = 30
if worker_app.ENVIRONMENT_VARIABLE in os.environ:
    print(f"The package is {celery_singleton_lock.__file__}", flush=True)
