"""Tasks that give each panel of the dashboard something to show, and each alert a reason to fire.

A worker serves its metrics on the loopback port in ``METRICS_PORT``.
"""

from __future__ import annotations

import math
import os
from functools import partial

import redis

from celery_singleton_lock import lock, prometheus
from support.apps.worker_app import _wait_at_gate, app, locked_task, task

prometheus.start_http_server = partial(prometheus.start_http_server, addr="127.0.0.1")
prometheus.count_locks(int(os.environ["METRICS_PORT"]))


@locked_task(on_conflict="wait")
def export(self, label):
    """Runs until its gate is opened."""
    _wait_at_gate(label)


@task
def key_of_export(label):
    """For the tests, which do not import this module."""
    return export.lock(label).key


@locked_task(on_conflict="wait", lock_rate="1/h", lock_args=(), lock_limit=1)
def call_api(self):
    """The second call waits for longer than any test takes."""


@locked_task(on_conflict="skip", lock_rate="1/h", lock_args=(), lock_limit=math.inf)
def notify(self):
    """The second call is skipped because of the rate limit alone."""


@locked_task(lock_scope="one_in_total")
def reindex(self):
    """A second call is dropped while the first is in the queue."""


@task
def reindex_twice():
    """Publishes a duplicate, which the worker counts because it is the caller."""
    for _ in range(2):
        reindex.apply_async(queue=f"{app.conf.task_default_queue}-unread")


@task
def hold_manually(name, label):
    """Holds a manual lock until the gate is opened."""
    with lock(app, name):
        _wait_at_gate(label)


@task
def lose_at_once(name):
    """Loses a manual lock so fast that Prometheus's first sample of its counter is already 1."""
    manual = lock(app, name)
    with manual, redis.Redis.from_url(app.conf.singleton_store_url) as client:
        client.delete(manual.key)
