"""A periodic report: as a unique task, with the lock alone, and without a lock."""

from __future__ import annotations

import time
from functools import cache
from itertools import chain
from typing import Any

import redis
from celery import Celery, Task, current_task
from celery.signals import after_task_publish, beat_init

from celery_singleton_lock import LockEvent, SingletonTask, lock_refused
from timeline import write_body

from .ways import PARTS

app = Celery("beat_overlap.tasks")
app.config_from_object("beat_overlap.celeryconfig")


@app.task(base=SingletonTask, lock_scope="one_in_total", time_limit=600)
def report(way: str, seconds: float) -> None:
    """Not even sent while an earlier call is queued or running."""
    write_report(way, seconds)


@app.task(base=SingletonTask, time_limit=600)
def report_without_scope(way: str, seconds: float) -> None:
    """Skipped only if a run is in progress."""
    write_report(way, seconds)


@app.task(base=Task)
def report_plain(way: str, seconds: float) -> None:
    """Runs every time that beat sends it."""
    write_report(way, seconds)


def write_report(way: str, seconds: float) -> None:
    """The work that must not overlap."""
    start = time.monotonic()
    time.sleep(seconds)
    write_body(client(), key("ran", way), current_task.request.hostname, start)


# The rest only counts, for the table and the picture.


@beat_init.connect
def count_in_beat(**_: Any) -> None:
    """Count only in beat, because a worker also publishes when it requeues a task."""
    after_task_publish.connect(count_fired)


def count_fired(body: Any, **_: Any) -> None:
    """Celery's signal after each publish."""
    _, kwargs, _ = body
    client().rpush(key("fired", kwargs["way"]), time.monotonic())


@lock_refused.connect
def count_skipped(sender: Any, event: LockEvent, **_: Any) -> None:
    """The plugin's signal, sent by beat or by the worker that has refused the call."""
    if event.outcome != "skip":  # other policies send it too, and the run starts later
        return
    ways = chain.from_iterable(PARTS.values())
    (way,) = (way for way in ways if sender.lock(way.queue, way.seconds).key == event.lock_key)
    if event.at == "publish":  # so Celery's signal does not count this tick
        client().rpush(key("fired", way.queue), time.monotonic())
    client().rpush(key("skipped", way.queue), event.task_id)


def key(kind: str, way: str) -> str:
    """The key of one record of a way: ``fired``, ``ran`` or ``skipped``."""
    return f"{app.conf.broker_transport_options['global_keyprefix']}{kind}:{way}"


@cache
def client() -> redis.Redis:
    """The broker's Redis."""
    return redis.Redis.from_url(app.conf.broker_url, decode_responses=True)
