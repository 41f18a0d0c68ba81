"""Runs that wait for one lock, in the queue that the environment names."""

from __future__ import annotations

import json
import os
import time
from typing import Any

import redis
from celery import Celery
from kombu import Queue

from celery_singleton_lock import SingletonTask

from . import LOCKS

#: The environment variable that says a worker which broker it has, and which arguments its queue.
QUEUE = "BENCHMARKS_QUEUE"
#: A list beside the locks: when each body began and ended, by ``time.monotonic()``.
HELD = "held"
#: Another one: when each task without a lock ran.
PASSED = "passed"


def new_app(broker_url: str, arguments: dict[str, Any]) -> Celery:
    """The app of one broker."""
    app = Celery(__name__, broker=broker_url, set_as_current=False)
    app.conf.task_default_queue = "waiters"
    app.conf.task_queues = [Queue("waiters", queue_arguments=arguments)]
    app.conf.task_ignore_result = True
    app.conf.singleton_store_url = os.environ.get(LOCKS, "redis://localhost:6379/0")
    app.task(base=SingletonTask, on_conflict="wait", lock_args=(), shared=False, name="hold")(hold)
    app.task(shared=False, name="pass_by")(pass_by)
    return app


def hold(seconds: float) -> None:
    """Hold the lock for a moment."""
    began = time.monotonic()
    time.sleep(seconds)
    _report(HELD, [began, time.monotonic()])


def pass_by() -> None:
    """Need no lock."""
    _report(PASSED, time.monotonic())


def _report(where: str, what: Any) -> None:
    with redis.Redis.from_url(os.environ[LOCKS]) as client:
        client.rpush(where, json.dumps(what))


app = new_app(*json.loads(os.environ.get(QUEUE, '["memory://", {}]')))
