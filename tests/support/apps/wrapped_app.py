"""An app with one locked task, whose ``lock_scope`` is a setting. It reports what that costs."""

from __future__ import annotations

import json
import os
import weakref

from celery import Celery, Task, signals

from celery_singleton_lock import SingletonTask

app = Celery("wrapped_app")
app.conf.update(json.loads(os.environ["WORKER_APP_SETTINGS"]))


@app.task(base=SingletonTask, lock_scope=app.conf.scope_of_task)
def locked():
    pass


@app.task(name="report")
def report():
    is_wrapped = any(
        getattr(type(task), name) is not getattr(Task if task != locked else SingletonTask, name)
        for task in app.tasks.values()
        for name in ("before_start", "start_strategy")
    )
    receivers = [
        each() if isinstance(each, weakref.ref) else each
        for name in signals.__all__
        for _, each in getattr(signals, name).receivers
    ]
    has_receivers = any(".workflow" in getattr(each, "__module__", "") for each in receivers)
    return f"Wrapped: {is_wrapped}. Receivers: {has_receivers}."
