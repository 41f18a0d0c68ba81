"""Orders that must not overlap if they have the same ``sku``: the same body under several locks."""

from __future__ import annotations

import os
import time
from typing import Any

import redis
from celery import Celery

from celery_singleton_lock import SingletonTask

from . import LOCKS

#: The environment variables that tell a worker how to reach its broker, its locks and its results.
BROKER = "BENCHMARKS_HOT_BROKER_URL"
STORE = "BENCHMARKS_HOT_STORE_URL"
RESULTS = "BENCHMARKS_HOT_RESULTS_URL"
QUEUE = "orders"
#: A list beside the locks: the number of each order, and when its body began and ended.
ORDERED = "ordered"
#: Another: the seconds that each unrelated task has waited.
WAITED = "waited"

_notes_url = os.environ.get(LOCKS, "redis://localhost:6379/0")
_notes = redis.Redis.from_url(_notes_url)  # always on loopback
_store_url = os.environ.get(STORE, _notes_url)
_client = redis.Redis.from_url(_store_url)


def unrelated(sent_at: float, seconds: float) -> None:
    """A task without a lock, in the same queue."""
    _notes.rpush(WAITED, time.monotonic() - sent_at)
    time.sleep(seconds)


def ours(sku: str, number: int, seconds: float) -> None:  # noqa: ARG001
    """The body alone."""
    began = time.monotonic()
    if seconds:
        time.sleep(seconds)
    _notes.rpush(ORDERED, f"{began} {time.monotonic()} {number}")


def redis_py_lock(sku: str, number: int, seconds: float) -> None:
    """The body in redis-py's lock, which polls."""
    with _client.lock(sku, timeout=30):
        ours(sku, number, seconds)


def python_redis_lock(sku: str, number: int, seconds: float) -> None:
    """The body in python-redis-lock, which blocks on a list."""
    from redis_lock import Lock  # the other two are measured without it too

    with Lock(_client, sku, expire=30):
        ours(sku, number, seconds)


def remembering(sku: str, number: int, seconds: float) -> None:
    """The job of the README's recipe in the body: an order that has finished does not run again."""
    from redis_lock import Lock

    done = f"done:{sku}:{number}"
    with Lock(_client, sku, expire=30):
        if not _client.exists(done):
            ours(sku, number, seconds)
            _client.set(done, 1, ex=3600)


def new_app(broker_url: str, results_url: str | None = None) -> Any:
    """The app of one broker. Its tasks have the names of the contenders."""
    app = Celery(__name__, broker=broker_url, backend=results_url, set_as_current=False)
    app.conf.update(task_default_queue=QUEUE, task_acks_late=True)
    app.conf.singleton_store_url = _store_url
    options = {"base": SingletonTask, "on_conflict": "wait", "lock_args": "sku"}
    app.task(ours, name="ours", shared=False, **options)
    recipe = {"lock_idempotency_key": "number", "reject_on_worker_lost": True}
    app.task(ours, name="recipe", shared=False, **options, **recipe)
    for body in redis_py_lock, python_redis_lock, remembering, unrelated:
        app.task(body, name=body.__name__, shared=False)
    return app


app = new_app(os.environ.get(BROKER, "memory://"), os.environ.get(RESULTS) or None)
