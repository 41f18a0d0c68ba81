"""Orders for one product, which must not overlap: the same body under three locks."""

from __future__ import annotations

import os
import time
from typing import Any

import redis
from celery import Celery

from celery_singleton_lock import SingletonTask

from . import LOCKS

#: The environment variable that tells a worker which broker it has.
BROKER = "BENCHMARKS_HOT_BROKER_URL"
QUEUE = "orders"
#: A list beside the locks: the number of each order, and when its body began and ended.
ORDERED = "ordered"

_locks_url = os.environ.get(LOCKS, "redis://localhost:6379/0")
_client = redis.Redis.from_url(_locks_url)


def ours(sku: str, number: int, seconds: float) -> None:  # noqa: ARG001
    """The body alone. Its one round trip stands for the order."""
    began = time.monotonic()
    if seconds:
        time.sleep(seconds)
    _client.rpush(ORDERED, f"{began} {time.monotonic()} {number}")


def redis_py_lock(sku: str, number: int, seconds: float) -> None:
    """The body in redis-py's lock, which polls."""
    with _client.lock(sku, timeout=30):
        ours(sku, number, seconds)


def python_redis_lock(sku: str, number: int, seconds: float) -> None:
    """The body in python-redis-lock, which blocks on a list."""
    from redis_lock import Lock  # the other two are measured without it too

    with Lock(_client, sku, expire=30):
        ours(sku, number, seconds)


def new_app(broker_url: str) -> Any:
    """The app of one broker. Its tasks have the names of the contenders."""
    app = Celery(__name__, broker=broker_url, set_as_current=False)
    app.conf.update(task_default_queue=QUEUE, task_ignore_result=True)
    app.conf.singleton_store_url = os.environ.get(LOCKS, _locks_url)
    options = {"base": SingletonTask, "on_conflict": "wait", "lock_args": "sku"}
    app.task(ours, name="ours", shared=False, **options)
    for body in redis_py_lock, python_redis_lock:
        app.task(body, name=body.__name__, shared=False)
    return app


app = new_app(os.environ.get(BROKER, "memory://"))
