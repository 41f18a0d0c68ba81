"""Tasks for long lines; see worker_app.

Beside the settings of that app, there are ``most_parked``, ``returned_at_stop``,
``line_grows_for``, ``autoscale``, ``ack_timeout`` for RabbitMQ, and these:

- ``is_slow``: bodies wait at their gate.
- ``body_takes``: bodies take so many seconds.
- ``has_lost_locks``: ``one`` and ``reject`` are plain tasks, as after a deploy.
- ``first_fetch_takes``: The first fetch from a backlog in Redis takes so many seconds.
- ``quits_on``: SIGQUIT comes just as the worker has received the call with this task id.
"""

from __future__ import annotations

import logging
import math
import signal
import time
from functools import partial, partialmethod
from types import SimpleNamespace

from celery.exceptions import Reject
from celery.signals import task_received, worker_init
from celery.worker.control import inspect_command

from celery_singleton_lock import SingletonTask
from celery_singleton_lock.worker.backlog import redis, stopping
from celery_singleton_lock.worker.brokers import limits
from celery_singleton_lock.worker.waiting import parking
from support.apps.worker_app import _recorded, _wait_at_gate, add, app

parking.MOST_PARKED = app.conf.get("most_parked", parking.MOST_PARKED)
parking.LINE_GROWS_FOR = app.conf.get("line_grows_for", parking.LINE_GROWS_FOR)
stopping.RETURNED_AT_STOP = app.conf.get("returned_at_stop", stopping.RETURNED_AT_STOP)
limits.DEFAULT = app.conf.get("ack_timeout", limits.DEFAULT)


@worker_init.connect
def _autoscale(sender, **_):
    if "autoscale" in app.conf:
        sender.options["autoscale"] = app.conf.autoscale


def _quit(request, **_):
    if request.id == app.conf.quits_on:
        signal.raise_signal(signal.SIGQUIT)


if "quits_on" in app.conf:
    task_received.connect(_quit)


def _stop_and_wake(lines, wake, *args):
    signal.raise_signal(signal.Signals[app.conf.signal_at_wakeup])
    wake(lines, *args)


if "signal_at_wakeup" in app.conf:
    parking.WorkerLines.wake = partialmethod(_stop_and_wake, parking.WorkerLines.wake)


def _with_late_answer(run_script):
    delays = [app.conf.first_fetch_takes]

    def run(self, script, *args):
        if script is not redis._TAKE or not delays:
            return run_script(self, script, *args)
        time.sleep(each_way := delays.pop() / 2)
        answer = run_script(self, script, *args)
        logging.getLogger(__name__).info("The answer is late")
        time.sleep(each_way)
        return answer

    return run


if "first_fetch_takes" in app.conf:
    redis.Redis._run = _with_late_answer(redis.Redis._run)

#: Seconds in which even a busy machine runs a hundred empty bodies.
PATIENCE = 15

in_line = partial(
    app.task,
    base=SingletonTask,
    bind=True,
    shared=False,
    on_conflict="wait",
    lock_name="worker_app.line",
    lock_args=("label", "tenant"),
)

plain = partial(app.task, bind=True, shared=False, lease=SimpleNamespace(fencing_token=0))
at_first_in_line = plain if "has_lost_locks" in app.conf else in_line


def _run(self, label, tenant=0, padding=""):
    with _recorded(self, label):
        time.sleep(app.conf.get("body_takes", 0.0))
        if app.conf.get("is_slow"):
            _wait_at_gate(label)
    return label


one = at_first_in_line(name="line_tasks.one")(_run)
without_lock = plain(name="line_tasks.without_lock")(_run)
six = in_line(name="line_tasks.six", lock_limit=6)(_run)
late = in_line(name="line_tasks.late", acks_late=True)(_run)
impatient = in_line(name="line_tasks.impatient", lock_wait_timeout=2)(_run)
patient = in_line(name="line_tasks.patient", lock_wait_timeout=PATIENCE)(_run)
by_priority = in_line(name="line_tasks.by_priority", lock_order="priority")(_run)
by_header = in_line(
    name="line_tasks.by_header", lock_name="worker_app.line_of_tenant", lock_headers="tenant"
)(_run)
#: For one test alone, because a worker remembers the priorities that it has seen for a lock name.
by_arrival = in_line(name="line_tasks.by_arrival", lock_name="worker_app.line_by_arrival")(_run)
by_callable = in_line(
    name="line_tasks.by_callable", lock_args=lambda label, tenant, padding: (label, tenant)
)(_run)


@in_line()
def retry(self, label, tenant=0):
    _run(self, label)
    if not self.request.retries:
        raise self.retry(countdown=0)
    return label


@in_line()
def replace(self, label, tenant=0):
    _run(self, label)
    return self.replace(add.s(label, "").set(queue=app.conf.task_default_queue))


@in_line()
def urgent(self, label, tenant=0):
    _run(self, label)
    return self.request.delivery_info["priority"]


@in_line(
    lock_name="worker_app.line_of_quota",
    lock_args="label",
    lock_order="priority",
    lock_rate="2/s",
    lock_limit=math.inf,
    ignore_result=True,
)
def within_quota(self, label, retry_after=None):
    """With ``retry_after``, the partner answers its first attempt with a 429."""
    _run(self, label)
    if retry_after and not self.request.retries:
        raise self.back_off(retry_after)


@at_first_in_line(acks_late=True)
def reject(self, label, tenant=0):
    _run(self, label)
    raise Reject("not this one", requeue=False)


@inspect_command()
def parked(state):
    """How many runs this worker has parked."""
    return {"count": len(parking.get_parking(state.consumer).parked())}


def _raise_again(task, error, *_):
    raise error


@app.task(shared=False, on_failure=_raise_again)
def fails_in_its_hook():
    """Takes no lock. Its error leaves Celery's tracer."""
    raise ValueError
