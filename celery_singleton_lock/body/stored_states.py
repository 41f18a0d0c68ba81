"""Sees the states that other code stores for a run with ``update_state()``.

We skip, answer, interrupt and requeue a run by raising ``Ignore``. Some libraries, such as
celery-progress, store IGNORED after each ``Ignore``. That would overwrite the run's outcome, or
make a run that waits look finished.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from celery import states
from celery.exceptions import Ignore

from ..app.context import RUN
from ..callers.results import OwnIgnore
from ..celery_glue.internals import traced_outcome
from .run import Run


def update_state(task: Any, store: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Call ``store``, the task's next ``update_state``, unless that would overwrite an outcome."""
    run = getattr(task.request, RUN, None)
    state = _own_state(task.request.id, *args, **kwargs)
    if not isinstance(run, Run) or state is None:
        return store(*args, **kwargs)
    if state == states.IGNORED and _has_outcome(run):
        return None
    answer = store(*args, **kwargs)
    run.stored_state = state
    return answer


def _own_state(own_id: Any, /, task_id: Any = None, state: Any = None, *_: Any, **__: Any) -> Any:
    """The state in the arguments of ``update_state``; ``None`` if it is for another task id."""
    return state if task_id in (None, own_id) else None


def _has_outcome(run: Run) -> bool:
    """Whether we have ended the run, or its repeats need the success that its body has stored."""
    ending = traced_outcome()
    if isinstance(ending, OwnIgnore):
        return True
    return isinstance(ending, Ignore) and bool(run.window) and run.has_stored_success()
