"""One function as a plain task and with several locks. Each writes down all that it can see."""

from __future__ import annotations

import json
import os
import signal
import time
from contextvars import ContextVar
from uuid import uuid4

from celery import Task, signals
from celery.exceptions import Ignore, Reject

from celery_singleton_lock import SingletonTask
from support.apps.worker_app import _client, task
from support.tasks.dying import kill_own_process
from support.tasks.history import KEPT_FOR
from support.waiting import DEADLINE

SIGNALS = [
    "received",
    "prerun",
    "postrun",
    "success",
    "failure",
    "retry",
    "revoked",
    "internal_error",
]


#: Names the execution that an event belongs to; empty in the main process.
_attempt = ContextVar("attempt", default="")


def seen(task_id):
    """What the hooks, the signals and the body of a call have seen, in order."""
    return [json.loads(entry) for entry in _client(os.getpid()).lrange(f"twin:{task_id}", 0, -1)]


def _note(event, request, **arguments):
    if event == "task_prerun":
        _attempt.set(uuid4().hex)
    entry = {"event": event, "attempt": _attempt.get(), "request": vars(request), **arguments}
    text = json.dumps(entry, default=lambda value: f"<{type(value).__name__}>")
    _client(os.getpid()).pipeline().rpush(f"twin:{request.id}", text).expire(
        f"twin:{request.id}", KEPT_FOR
    ).execute()


def _hook(name):
    def hook(self, *args, **kwargs):
        _note(name, self.request if self.request.id else _Named(args), args=args, kwargs=kwargs)
        return getattr(super(Watched, self), name)(*args, **kwargs)

    return hook


class _Named:
    """For a hook that the main process calls, without a request."""

    def __init__(self, args):
        self.id = next(value for value in args[1:] if isinstance(value, str))


class Watched(Task):
    before_start = _hook("before_start")
    on_success = _hook("on_success")
    on_failure = _hook("on_failure")
    on_retry = _hook("on_retry")
    on_replace = _hook("on_replace")
    after_return = _hook("after_return")


class WatchedSingleton(SingletonTask, Watched):
    pass


def _on_signal(signal, sender, request=None, **arguments):
    if signal is signals.task_received:
        sender, request, arguments = request.task, request._context, {"eta": str(request.eta)}
    if isinstance(sender, Watched):
        arguments.pop("runtime", None), arguments.pop("task", None)
        request = request or sender.request
        _note(
            signal.name, request if request.id else _Named((0, arguments["task_id"])), **arguments
        )


for name in SIGNALS:
    getattr(signals, f"task_{name}").connect(_on_signal)


@task
def replacement():
    return "replaced"


def _end(self, label, ending):
    if ending == "hard time limit":
        # Celery sends SIGTERM, and SIGKILL 0.1 s later. On a busy machine, it would be luck whether
        # this process sends task_postrun in between.
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
    _note("body", self.request, args=[label, ending])
    if ending == "error":
        raise ValueError("as planned")
    if ending == "retry" and not self.request.retries:
        raise self.retry(countdown=0)
    if ending == "replace":
        return self.replace(replacement.s())
    if ending in ("Ignore", "Reject"):
        raise Ignore() if ending == "Ignore" else Reject(requeue=False)
    if ending == "soft time limit":
        os.kill(os.getpid(), signal.SIGUSR1)
    if ending == "killed":
        kill_own_process()
    if ending == "terminated":
        self.app.control.revoke(self.request.id, terminate=True, signal="KILL")
    if ending in ("soft time limit", "hard time limit", "terminated", "never"):
        for _ in range(int(DEADLINE * 100)):
            time.sleep(0.01)  # an interrupt cannot end a sleep
    return "done"


def _twin(name, base=WatchedSingleton, **options):
    options = {"lock_args": "label", **options} if base is WatchedSingleton else options
    options = _OPTIONS[f"twin_tasks.{name}"] = {"base": base, "bind": True, **options}
    return task(name=f"twin_tasks.{name}", **options)(_end)


def bound_to(app, twin):
    """The same task in another app, which has the servers of a fleet."""
    return app.task(name=twin.name, shared=False, lazy=False, **_OPTIONS[twin.name])(_end)


_OPTIONS = {}
LATE = {"acks_late": True, "reject_on_worker_lost": True}

plain = _twin("plain", Watched)
plain_late = _twin("plain_late", Watched, **LATE)
skipping = _twin("skipping", on_conflict="skip")
waiting = _twin("waiting", on_conflict="wait")
polling = _twin("polling", on_conflict="wait", rate_limit="1000/s")
rated = _twin("rated", lock_rate="1/0.05s", lock_limit=1)
reserved = _twin("reserved", on_conflict="wait", lock_scope="one_in_total")
by_callables = _twin(
    "by_callables", on_conflict="wait", lock_args=lambda label, _: label, lock_limit=lambda *_: 1
)
rerun = _twin("rerun", on_conflict="rerun", **LATE)
debounced = _twin("debounced", lock_debounce=0.5, **LATE)
interrupting = _twin("interrupting", on_conflict="interrupt", **LATE)
