"""What workers and callers of two releases do together; see worker_app."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager

from celery import bootsteps
from celery.worker.consumer.tasks import Tasks

import celery_singleton_lock
from celery_singleton_lock import SingletonTask
from celery_singleton_lock.locking.stores.base import LockStore
from history import KEPT_FOR
from worker_app import _client, _recorded, _wait_at_gate, by_label, history

#: Which copy of the package this process has.
PACKAGE = celery_singleton_lock.__file__
#: A worker prints that once it was told to stop.
RECEIVES_NO_MORE = "This worker receives no more messages"

#: How many runs of ``share`` may have their lock.
LIMIT = 2

#: Runs that are killed start again.
late = {"acks_late": True, "reject_on_worker_lost": True}
#: Ways in which runs meet.
WAYS = {
    "skip": {"on_conflict": "skip"},
    "fail": {"on_conflict": "fail"},
    "wait": {"on_conflict": "wait"},
    "join": {"on_conflict": "join"},
    "rerun": {"on_conflict": "rerun"},
    "one_queued": {"lock_scope": "one_queued_one_running"},
    "one_in_total": {"lock_scope": "one_in_total", "on_conflict": "skip"},
}


@contextmanager
def _noted(self, label) -> Iterator[None]:
    """Write down the run, and which release its process has."""
    client, key = _client(os.getpid()), f"deploy_tasks:packages:{label}"
    client.hset(key, os.getpid(), PACKAGE)
    client.expire(key, KEPT_FOR)
    with _recorded(self, label):
        yield


def packages_of(label: str) -> dict[int, str]:
    """Process → its copy of the package, for all that have run something for that label."""
    noted = _client(os.getpid()).hgetall(f"deploy_tasks:packages:{label}")
    return {int(pid): package for pid, package in noted.items()}


def _hold(self, label, number):
    """Runs until its gate is open; returns whose body it was."""
    with _noted(self, label):
        _wait_at_gate(label)
    return self.request.id


for way, options in WAYS.items():
    by_label(name=f"deploy_tasks.{way}", **late, **options)(_hold)


@by_label(name="deploy_tasks.retry", on_conflict="wait", lock_on_retry="hold", **late)
def retry(self, label, number):
    """As the others, and is retried once with the lock kept."""
    with _noted(self, label):
        _wait_at_gate(label)
        if not self.request.retries:
            raise self.retry(countdown=0.5)
    return self.request.id


class ArrivesLate(SingletonTask):
    """A run that was killed waits before it asks for its lock again, until its way is open."""

    def before_start(self, task_id, args, kwargs):
        """Wait, and ask for the lock."""
        label, way = args[0], way_to(args[0])
        was_killed = task_id in {run.task_id for run in history().runs(label)}
        if was_killed and task_id not in history().effects(way):  # its copies go on
            history().note_effect(way, task_id)
            _wait_at_gate(way)
        super().before_start(task_id, args, kwargs)


def way_to(label: str) -> str:
    """The gate before that lock."""
    return f"way to {label}"


#: If it is killed, it meets whoever has the lock then.
by_label(name="deploy_tasks.promised", base=ArrivesLate, on_conflict="skip", **late)(_hold)


@by_label(name="deploy_tasks.turn", on_conflict="wait", **late)
def turn(self, label, number):
    """One of many that want the same lock."""
    with _noted(self, label):
        time.sleep(0.03)
        history().note_effect(label, self.request.id)
    return self.request.id


def _note(self, label, number, seconds=0.0):
    with _noted(self, label):
        time.sleep(seconds)
        history().note_effect(label, self.request.id)
    return self.request.id


#: It has a lock name of its own, so that its pause holds up no other task.
paused = by_label(
    name="deploy_tasks.paused", lock_name="worker_app.deploy_paused", on_conflict="wait", **late
)(_note)
# A release without these features gets no calls of them. It refuses the name of the policy.
by_label(name="deploy_tasks.share", on_conflict="wait", lock_limit=LIMIT, **late)(_note)
if hasattr(LockStore, "note_delayed"):
    by_label(name="deploy_tasks.debounce", on_conflict="debounce", **late)(_note)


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


turn.app.steps["consumer"].add(AnnouncesItsStop)
print(f"The package is {PACKAGE}", flush=True)
