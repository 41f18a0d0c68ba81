"""What the apps of all contenders have in common."""

from __future__ import annotations

import os
from typing import Any

import redis
from celery import Celery, Task

from . import BROKER, DONE, LOCKS

BROKER_URL = os.environ.get(BROKER, "redis://localhost:6379/0")
LOCKS_URL = os.environ.get(LOCKS, BROKER_URL)


def new_app(module: str) -> Celery:
    """The app of ``benchmarks.contenders.<module>``, with a queue of its own."""
    app = Celery(f"benchmarks.contenders.{module}", broker=BROKER_URL, set_as_current=False)
    app.conf.task_default_queue = module
    app.conf.task_ignore_result = True
    app.conf.singleton_store_url = LOCKS_URL
    app.task(base=Task, shared=False, name="report")(_report())
    return app


def _report() -> Any:
    client = redis.Redis.from_url(BROKER_URL)  # to connect each time would count as CPU of the runs

    def report() -> None:
        """Say that all that was published before is over: a worker here has one slot."""
        client.lpush(DONE, 1)

    return report
