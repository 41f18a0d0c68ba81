"""Tasks that form long lines."""

from __future__ import annotations

import json
import os
import threading
import time
from functools import cache, partial
from typing import Any

import redis
from celery import Celery
from celery.signals import worker_ready
from kombu import Queue

from celery_singleton_lock import SingletonTask
from celery_singleton_lock.app.locks import AppLocks

#: The environment variable with the arguments of :func:`new_app`, as JSON.
SETTINGS = "BENCHMARKS_BACKLOG"
#: Lists beside the locks: the runs that have ended, when each task without a lock ran, and which
#: copy of the package each worker has that is ready.
RAN, PASSED, READY = "ran", "passed", "ready"
#: With this environment variable, a worker adds to the list of the same name whenever one of its
#: background jobs has waited for longer than all before: the seconds.
JOB_WAITS = "BENCHMARKS_JOB_WAITS"
#: There is a task ``limit_<n>`` for each of these.
LIMITS = (1, 3, 6)


def new_app(broker_url: str, queue: str, arguments: dict[str, Any], locks_url: str) -> Celery:
    """The app of one queue."""
    app = Celery(__name__, broker=broker_url, set_as_current=False)
    app.conf.task_default_queue = queue
    app.conf.task_queues = [Queue(queue, queue_arguments=arguments)]
    app.conf.task_ignore_result = True
    app.conf.singleton_store_url = locks_url
    task = partial(app.task, shared=False)
    waits = {"base": SingletonTask, "bind": True, "on_conflict": "wait", "lock_args": "tenant"}
    for limit in LIMITS:
        task(name=f"limit_{limit}", lock_limit=limit, **waits)(work)
    task(name="pass_by", bind=True)(pass_by)
    task(name="empty")(empty)
    return app


def work(self: Any, tenant: int, number: int, seconds: float) -> None:  # noqa: ARG001  # its lock
    """Take so long, and write that down."""
    began = time.monotonic()
    time.sleep(seconds)
    _report(self.app, RAN, [began, time.monotonic(), number, self.request.hostname])


def pass_by(self: Any) -> None:
    """Need no lock, and say when."""
    _report(self.app, PASSED, time.monotonic())


def empty() -> None:
    """Do nothing."""


@worker_ready.connect
def _report_ready(sender: Any, **_: Any) -> None:
    if os.environ.get(JOB_WAITS):
        threading.Thread(target=_time_jobs, args=(sender.app,), daemon=True).start()
    _report(sender.app, READY, os.getpid())


def _time_jobs(app: Celery) -> None:
    """Ten times a second, time how long the release of a killed child's lock would wait."""
    longest = 0.0
    while True:
        began = time.monotonic()
        AppLocks.of(app).background.run(empty).wait(3600)
        if (waited := time.monotonic() - began) > longest:
            longest = waited
            _report(app, JOB_WAITS, waited)
        time.sleep(0.1)


def _report(app: Celery, where: str, what: Any) -> None:
    _client(app.conf.singleton_store_url).rpush(where, json.dumps(what))


_client = cache(redis.Redis.from_url)

if SETTINGS in os.environ:
    app = new_app(*json.loads(os.environ[SETTINGS]))
