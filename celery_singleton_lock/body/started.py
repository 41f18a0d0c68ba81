"""With ``track_started``, a run is STARTED when its body begins, and not while it waits.

Celery stores that state before it calls ``before_start``, so before the run has asked for its lock.
Undoing that would lose the previous state, such as RETRY, and callers could see it in the meantime.
So the option is hidden from Celery's tracer, and the run stores the state itself.
"""

from __future__ import annotations

import os
from typing import Any

from celery import states

from ..celery_glue.internals import is_asked_by_tracer
from ..options.lock_options import ignores_result


class _HiddenFromTracer:
    """``track_started = True``, for all code but Celery's tracer."""

    def __get__(self, instance: Any, owner: type) -> bool:
        return not is_asked_by_tracer()


def defer_started(task_class: Any) -> None:
    """Keep Celery from storing STARTED for this task. :func:`store_started` does it later."""
    if task_class.track_started:
        task_class.track_started = _HiddenFromTracer()


def store_started(task: Any) -> None:
    """Store STARTED for the current run of a task with ``track_started``, as Celery would."""
    request = task.request
    if not (request.is_eager or ignores_result(task, vars(request))):
        where = {"pid": os.getpid(), "hostname": request.hostname}
        task.backend.store_result(request.id, where, states.STARTED, request=request)
