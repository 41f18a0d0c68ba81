"""A task with an idempotency key for each scope; see worker/test_kit_and_production.py."""

from __future__ import annotations

from uuid import uuid4

from celery_singleton_lock import SingletonTask
from support.apps import worker_app


def work(self, key, payload=None):
    if payload == "fail":
        raise ConnectionError
    if payload == "retry" and not self.request.retries:
        raise self.retry(countdown=0)
    if payload == "back off":
        raise self.back_off(3000)
    return f"ticket {uuid4()}"


def summarise(self, tickets, key):
    return {"tickets": tickets, "number": str(uuid4())}


def define(app):
    options = {"base": SingletonTask, "bind": True, "shared": False, "lock_idempotency_key": "key"}
    for scope in "one_in_total", "one_running":
        app.task(name=scope, lock_scope=scope, lazy=False, **options)(work)
    app.task(name="summary", lazy=False, **options)(summarise)
    app.task(name="without results", lock_scope="one_running", ignore_result=True, **options)(work)


if "support.tasks.keyed_tasks" in worker_app.app.conf.include:
    define(worker_app.app)
