"""Workflows of any shape, on workflow_app. Each body notes who has its label's lock meanwhile."""

from __future__ import annotations

import json
import logging
import os
import sys
import time
from functools import cache, partial
from typing import Any, NamedTuple
from unittest.mock import patch

import billiard.common
from celery import Task, chain, chord, group, signature
from celery.exceptions import Ignore, Reject
from celery.worker.request import Request
from celery.worker.strategy import default as default_strategy

from celery_singleton_lock import SingletonTask, lock, outside_workflow
from celery_singleton_lock.app import background
from support.apps.worker_app import ENVIRONMENT_VARIABLE, LONGEST_HOLD, _client, _gate
from support.apps.workflow_app import app
from support.tasks.dying import kill_own_process
from support.tasks.history import KEPT_FOR
from support.waiting import DEADLINE

IS_WORKER = ENVIRONMENT_VARIABLE in os.environ
if IS_WORKER:
    # The errbacks of a killed first run are steps only if the store answers within this time.
    background.BRIEF_WAIT = DEADLINE

#: The name of the lock that these tasks have for each label.
LOCK = "shape_tasks"
#: What their keys match, and those of the nested workflows.
LOCK_KEYS = "singleton:{*}:1:shape_tasks*"
#: Seconds that a step takes if it is to outlast its siblings.
SLOW = 0.5
#: A step that takes so many seconds runs until its gate is opened.
GATED = LONGEST_HOLD

task = partial(app.task, shared=False, bind=True)
locked = partial(task, base=SingletonTask, lock_name=LOCK, lock_args="label", on_conflict="wait")
workflow = partial(locked, lock_scope="workflow")
LATE = {"acks_late": True, "reject_on_worker_lost": True}
RETRIED = {"retry_on_worker_lost": True, "default_retry_delay": 0.3}


class Note(NamedTuple):
    """The start or the end of a body. A label's notes are in the order in which they were made.

    Attributes:
        name: What the test calls the body.
        is_start: Else it is the end.
        holders: The task ids that had the label's lock at that time.
        workflow: The owner token of its outermost workflow, if it is a step.
        pid: Its process.
        task_id: Of its call.
        root_id: The task id of the call that began its canvas.
    """

    name: str
    is_start: bool
    holders: list[str]
    workflow: str | None
    pid: int
    task_id: str
    root_id: str | None


def notes(label: str) -> list[Note]:
    """All of this label so far."""
    stored = _client(os.getpid()).lrange(f"shape_tasks:notes:{label}", 0, -1)
    return [Note(*json.loads(record)) for record in stored]


def work(self: Any, label: str, name: str, seconds: float = 0.0) -> None:
    """Take so many seconds, or until the gate ``<label>:<name>`` is opened."""
    client, header = _client(os.getpid()), (self.request.headers or {}).get("singleton_workflow")
    key, ids = f"shape_tasks:notes:{label}", (self.request.id, self.request.root_id)
    for is_start in (True, False):
        holders = [holder.task_id for holder in lock(app, LOCK, label).holders()]
        note = Note(name, is_start, holders, header and header[1][1], os.getpid(), *ids)
        client.pipeline().rpush(key, json.dumps(note)).expire(key, KEPT_FOR).execute()
        until = time.monotonic() + seconds * is_start
        while time.monotonic() < until and not client.exists(_gate(f"{label}:{name}")):
            time.sleep(0.05)


def _step(self, label, name="step", seconds=0.0):
    work(self, label, name, seconds)
    return name


def _first(self, label, name, steps=None, how="replace"):
    work(self, label, name)
    if steps and how == "replace":
        return self.replace(signature(steps, app=app))
    if steps:
        PUBLISH[how](signature(steps, app=app))
    return name


PUBLISH = {
    "delay": lambda steps: steps.delay(),
    "eagerly": lambda steps: steps.apply(throw=True),
    "outside_workflow": outside_workflow()(lambda steps: steps.delay()),
    "header": lambda steps: steps.apply_async(headers={"singleton_workflow": None}),
}

step = task(name="step")(_step)
late_step = task(name="late_step", **LATE)(_step)
#: Steps that want the lock of their own workflow.
same = locked(name="same")(_step)
same_of_two = locked(name="same_of_two", lock_limit=2)(_step)
#: A step that publishes others.
publish = task(name="publish")(_first)
first = workflow(name="first")(_first)
first_of_two = workflow(name="first_of_two", lock_limit=2)(_first)
first_or_skip = workflow(name="first_or_skip", on_conflict="skip")(_first)
#: A workflow with another lock, for each name.
inner = workflow(name="inner", lock_name=f"{LOCK}.inner", lock_args=("label", "name"))(_first)


same_by_callable = locked(name="same_by_callable", lock_args=lambda label, *_, **__: label)(_step)


@task(name="by_name")
def by_name(self, name, *args):
    """Publishes a call as a process does that has not imported its task."""
    with patch.dict(app.tasks):
        del app.tasks[name]
        app.send_task(name, args)


@task(name="manual")
def manual(self, label, name, seconds=0.0):
    with lock(app, LOCK, label):
        work(self, label, name, seconds)


@task(name="alarm", bind=False)
def alarm(request, error, traceback, label):
    """An errback that Celery calls in the process that has seen the error."""
    step.delay(label, "alarm")


@task(name="broken_alarm", bind=False)
def broken_alarm(request, error, traceback):
    raise RuntimeError


def _with_pause(self, label, steps, later=None):
    signature(steps, app=app).delay()
    work(self, label, "pause", GATED)
    if later:
        signature(later, app=app).delay()


first_with_pause = workflow(name="first_with_pause")(_with_pause)
step_with_pause = task(name="step_with_pause")(_with_pause)


@workflow(name="nest", lock_name=f"{LOCK}.nest", lock_args=("label", "depth"))
def nest(self, label, depth):
    (nest.si(label, depth - 1) if depth > 1 else step.si(label, "gated", GATED)).delay()


@workflow(name="quiet_first", bind=False)
def quiet_first(label, count):
    """It and its steps ask the store nothing by themselves."""
    for _ in range(count):
        quiet.delay()


@task(name="quiet", bind=False)
def quiet():
    pass


# --- plain tasks with hooks of their own ---


def _say(name, task_id, more=""):
    logging.getLogger(__name__).warning("%s has seen %s %s", name, task_id, more)


class _OwnRequest(Request):
    def on_accepted(self, *args, **kwargs):
        super().on_accepted(*args, **kwargs)
        _say(self.name, self.id, type(self).__mro__)


def _own_strategy(task, *args, **kwargs):
    handle = default_strategy(task, *args, **kwargs)

    def receive(message, *args, **kwargs):
        _say(task.name, message.headers.get("id"))
        return handle(message, *args, **kwargs)

    return receive


def _lazy_strategy(task, *args, **kwargs):
    make = cache(partial(_own_strategy, task, *args, **kwargs))
    return lambda *args, **kwargs: make()(*args, **kwargs)


def _batching_strategy(task, app, consumer):
    """As that of celery-batches: Celery never runs the call."""

    def receive(message, body, ack, *args, **kwargs):
        _say(task.name, message.headers["id"])
        message.ack()

    return receive


class _Mixin(Task):
    def before_start(self, task_id, args, kwargs):
        _say(self.name, task_id)


class _Registered(Task):
    name = "registered"

    def run(self, label):
        work(self, label, "customized")


class _Derived(_Registered, _Mixin):
    name = "own_mixin"


_HOOKS = {
    "own_base": {"base": _Mixin},
    "own_method": {"before_start": _Mixin.before_start},
    "own_static": {"before_start": staticmethod(lambda task_id, *_: _say("own_static", task_id))},
    "own_request": {"Request": _OwnRequest},
    "own_strategy": {"Strategy": f"{__name__}:_own_strategy"},
    "own_lazy_strategy": {"Strategy": f"{__name__}:_lazy_strategy"},
}
CUSTOMIZED = [*_HOOKS, _Derived.name]
if IS_WORKER:
    for _name, _options in _HOOKS.items():
        task(name=_name, **_options)(_Registered.run)
    task(name="batched", Strategy=f"{__name__}:_batching_strategy")(_step)
    task(name="batched_by_method", start_strategy=_batching_strategy)(_step)
    locked(name="batched_and_locked", Strategy=f"{__name__}:_batching_strategy")(_step)
    app.register_task(_Registered)
    app.register_task(_Derived)


# --- shapes and endings ---


def _meet(self, label, ending):
    is_first_time = _client(os.getpid()).set(f"shape_tasks:met:{label}", 1, nx=True, ex=KEPT_FOR)
    work(self, label, "victim")
    if ending in ("error", "errback-raises"):
        raise ValueError(label)
    if ending == "retry" and is_first_time:
        raise self.retry(countdown=0.3)
    if ending.startswith("killed") and is_first_time:
        kill_own_process()
    if ending == "exit":
        sys.exit(1)
    if ending == "ignore":
        raise Ignore
    if ending == "reject" or (ending == "requeue" and is_first_time):
        raise Reject(requeue=ending == "requeue")
    try:
        if ending == "terminated":
            app.control.revoke(self.request.id, terminate=True)
        while ending in ("soft", "hard", "terminated"):
            work(self, label, "victim", 0.1)
            if billiard.common._should_have_exited[0]:
                sys.exit(1)  # a finalizer has swallowed the SystemExit of SIGTERM
    except BaseException as error:
        if type(error).__name__ == "GreenletExit":
            time.sleep(0.5)  # it cleans up, so Celery has reported its end before it really ends
        raise
    return object() if ending == "unserializable" else None


#: Ending → the options of its victim's task, and those of its call.
ENDINGS: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "success": ({}, {}),
    "error": ({}, {}),
    "errback-raises": ({}, {}),
    "retry": ({}, {}),
    "soft": ({}, {"soft_time_limit": 0.5}),
    "hard": ({}, {"time_limit": 1}),
    "unserializable": ({}, {}),
    "exit": ({}, {}),
    "killed": ({}, {}),
    "killed-late": (LATE, {}),
    "killed-retried": (RETRIED, {}),
    "terminated": ({}, {}),
    "revoked": ({}, {}),
    "expired": ({}, {"countdown": 0.4, "expires": 0.1}),
    "ignore": ({}, {}),
    "reject": (LATE, {}),
    "requeue": (LATE, {}),
}
_VICTIMS = {
    (ending, kind is workflow): kind(name=f"{ending}-{kind is workflow}", **options)(_meet)
    for ending, (options, _) in ENDINGS.items()
    for kind in (task, workflow)
}


def victim(label: str, ending: str, is_first_run: bool = False) -> Any:
    """A call that comes to this ending. To revoke it in advance, take its label as a task id."""
    call = _VICTIMS[ending, is_first_run].si(label, ending).set(**ENDINGS[ending][1])
    if ending == "errback-raises":
        call.link_error(broken_alarm.s())
    return call.set(task_id=label) if ending == "revoked" else call


def with_errbacks(steps: Any, label: str) -> Any:
    """The steps with both kinds of errback: one that Celery publishes, and one that it calls."""
    steps.link_error(step.si(label, "errback", 0.1))
    steps.link_error(alarm.s(label))
    return steps


def shapes(label: str, ending: str) -> dict[str, Any]:
    """Name → a function that makes a canvas with one victim."""
    quick, slow = partial(step.si, label), partial(step.si, label, "slow", SLOW)
    own, it = partial(same.si, label, "same", 0.1), victim(label, ending)
    return {
        "chain": lambda: chain(quick(), it, quick()),
        "group": lambda: group(it, slow(), quick()),
        "chord": lambda: chord([it, slow()], quick()),
        "chord-in-chain": lambda: chain(quick(), group(it, slow()), quick(), quick()),
        "chord-in-chord": lambda: chord([chord([it, quick()], quick()), slow()], quick()),
        "chains-in-chord": lambda: chord([quick() | it | quick(), slow() | quick()], quick()),
        "group-as-body": lambda: chord([quick(), quick()], group(it, slow())),
        "step-replaces": lambda: chain(
            quick(), publish.si(label, "step", chord([it, slow()], quick())), quick()
        ),
        "step-delays": lambda: publish.si(label, "step", group(it, slow()), "delay") | quick(),
        "links": lambda: quick().set(link=[it, slow()]),
        "same-lock": lambda: chord([own(), own(), it], own()),
        "nested": lambda: chord(
            [inner.si(label, "a", it | quick()), inner.si(label, "b", slow() | quick())], quick()
        ),
        "first-delays": lambda: group(it, slow()),
        "first-in-chain": lambda: it | quick(),
    }


@workflow(name="shaped")
def shaped(self, label, shape, ending):
    work(self, label, "first")
    steps = with_errbacks(shapes(label, ending)[shape](), label)
    if shape == "first-delays":
        steps.delay()
    elif shape != "first-in-chain":
        return self.replace(steps)
    return None
