"""How a worker and its pool processes prepare for steps."""

from __future__ import annotations

from typing import Any

from celery import bootsteps
from celery.app.trace import build_tracer

from ...app.this_worker import THIS_WORKER, call_in_spawned_children
from ...options.lock_options import is_enabled
from ...worker.pools import has_child_processes
from .ends import collect_ends
from .publishing import watch_publishes_last
from .wrapping import wrap_all


class WrappingStep(bootsteps.StartStopStep):
    """Prepares the tasks and the main process for steps, before the pool forks."""

    def create(self, worker: Any) -> None:
        """Celery's hook, after the worker has imported the tasks."""
        wrap_all(worker.app)
        watch_publishes_last()
        if is_enabled(worker.app):
            collect_ends(worker, has_child_processes(worker))
            call_in_spawned_children(worker.app, wrap_in_spawned_child)


def wrap_in_spawned_child(app: Any) -> None:
    """A child that was not forked has imported the tasks anew."""
    wrap_all(app)
    watch_publishes_last()
    hostname = THIS_WORKER.get(app).name
    for name, task in app.tasks.items():
        task.__trace__ = build_tracer(name, task, app.loader, hostname=hostname, app=task.app)
