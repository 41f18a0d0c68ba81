"""Tasks whose newest call stops the running one; see worker_app.

Each body runs until the gate of its own task id is open, so a test decides which one may finish.
"""

from __future__ import annotations

import os
import subprocess
import time
from contextlib import contextmanager
from functools import partial
from typing import Any

import redis
from celery import chord
from celery.exceptions import SoftTimeLimitExceeded
from celery.signals import task_received

from celery_singleton_lock import LeaseLostError
from support.apps.worker_app import LONGEST_HOLD, _client, _gate, add, by_label, history, task
from support.tasks.history import KEPT_FOR, Run
from support.waiting import DEADLINE

interrupting = partial(
    by_label, on_conflict="interrupt", acks_late=True, reject_on_worker_lost=True
)


def note(task_id: str, what: str, value: float | None = None, client: Any = None) -> None:
    """Write down when something first happened to a call, or another number about it."""
    client, key = client or _client(os.getpid()), f"worker_app:notes:{task_id}"
    client.hsetnx(key, what, time.monotonic() if value is None else value)
    client.expire(key, KEPT_FOR)


def noted(task_id: str, what: str) -> float:
    """What :func:`note` has written; 0.0 before that."""
    return float(_client(os.getpid()).hget(f"worker_app:notes:{task_id}", what) or 0)


@task_received.connect
def _note_arrival(request, **_):
    if request.name.startswith("interrupt_tasks"):
        note(request.id, "received")


@contextmanager
def _working(self, label):
    """Record a body, with a clean-up that takes long enough for another body to overlap it.

    The body gets a client of its own, because the error may leave a reply unread in its connection.
    """
    request = self.request
    run = Run(self.name, request.id, label, os.getpid(), request.retries, 0, time.monotonic())
    with history().recorded(run), redis.Redis.from_url(self.app.conf.history_url) as client:
        try:
            note(request.id, "started", client=client)
            yield client
        except LeaseLostError:
            note(request.id, "stopped")
            time.sleep(0.1)
            note(request.id, "cleaned up")
            raise


def _work(self, label, between=lambda: time.sleep(0.02)):
    with _working(self, label) as client:
        deadline, gates = time.monotonic() + LONGEST_HOLD, (_gate(label), _gate(self.request.id))
        while time.monotonic() < deadline and not client.exists(*gates):
            between()
    return self.request.id


def _render(name, **options):
    # A spawned process would not give a task that is bound at once to the app that runs it.
    is_lazy = "FORKED_BY_MULTIPROCESSING" in os.environ and name != "acked_early"

    @interrupting(name=f"interrupt_tasks.{name}", lazy=is_lazy, **options)
    def render(self, label):
        return _work(self, label)

    return render


render = _render("render", autoretry_for=(Exception,))
debounced = _render("debounced", lock_debounce=0.5, lock_debounce_max_wait=2)
acked_early = _render("acked_early")
acked_early.acks_late = False  # as an option, it would warn in whichever test finalizes the app


@interrupting(on_lease_lost="abort", soft_time_limit=DEADLINE)
def guarded(self, label):
    """Has three reasons to be stopped, all of which use one signal."""
    try:
        return _work(self, label)
    except SoftTimeLimitExceeded:
        return "too slow"


@interrupting
def blocks(self, label):
    """Waits in one call, in which Python executes nothing."""
    with _working(self, label) as client:
        client.blpop([_gate(f"blocked:{label}")], LONGEST_HOLD)


def unblock(label: str) -> None:
    """Let one body of :func:`blocks` return."""
    _client(os.getpid()).rpush(_gate(f"blocked:{label}"), 1)


@interrupting
def encodes(self, label):
    """Ends its subprocess in the way that the manual shows."""
    process = subprocess.Popen(["sleep", str(LONGEST_HOLD)])
    try:
        note(self.request.id, "pid", process.pid)
        process.wait()
    finally:
        process.kill()
        process.wait()


@interrupting
def publishes(self, label):
    """Spends nearly all its time in Celery's publish, with calls that no worker gets to see."""
    options = {"queue": f"unread-{label}", "ignore_result": True}
    return _work(self, label, lambda: [add.apply_async((1, 1), **options) for _ in range(10)])


@task(bind=True)
def step(self, label, is_retried=False):
    """A plain task."""
    if is_retried and not self.request.retries:
        raise self.retry(countdown=0, queue=f"unread-{label}")
    return _work(self, label)


@task
def errback(label):
    note(label, "errback")


@interrupting(lock_scope="workflow")
def pipeline(self, label, shape="", ids=()):
    """Publishes steps with these task ids. Without a shape, it is its own only step."""
    if not shape:
        return _work(self, label)
    steps = [step.si(label).set(task_id=task_id) for task_id in ids]
    last = step.si(label).on_error(errback.si(label))
    if shape == "chain":
        return self.replace(steps[0] | steps[1] | last)
    if shape == "chord":
        return self.replace(chord(steps, last))
    if shape == "chord with a held part":
        return self.replace(chord([steps[0].set(queue=f"unread-{label}")], last))
    if shape == "countdown":
        steps[0].apply_async(countdown=6 * DEADLINE)
    elif shape == "retry":
        step.apply_async((label, True), task_id=ids[0])
    elif shape == "itself":
        for task_id in ids[1:]:
            self.apply_async((label,), task_id=task_id)
        steps[0].delay()
        return _work(self, label)
    return None
