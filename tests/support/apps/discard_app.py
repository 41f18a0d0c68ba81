"""An app for long lines. A test makes one like its workers' app, to send and to be the operator."""

from __future__ import annotations

import json
import os
from typing import Any

from celery import Celery

from broker_tasks import _run, queues_of
from celery_singleton_lock import SingletonTask
from worker_app import ENVIRONMENT_VARIABLE


def add_tasks(app: Celery) -> Celery:
    """Give an app its queue and its tasks, which run until the gate of their label is opened."""
    if "broker_kind" in app.conf:
        app.conf.task_queues = queues_of(app.conf.broker_kind, app.conf.broker_name)

    def add(name: str, **options: Any) -> None:
        common = {"base": SingletonTask, "bind": True, "shared": False, "on_conflict": "wait"}
        app.task(name=f"long.{name}", lock_args="label", **common, **options)(_run)

    add("export", lock_limit=2)
    add("read", lock_name="long.disk")
    add("write", lock_name="long.disk", lock_scope="one_queued_one_running")

    @app.task(name="long.after", shared=False)
    def after() -> None:
        """A step of a canvas that needs no lock."""

    return app


settings = json.loads(os.environ.get(ENVIRONMENT_VARIABLE, "{}"))
app = add_tasks(Celery("discard_app", set_as_current=False, changes=settings))
