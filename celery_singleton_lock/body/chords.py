"""Whether a repeat may give the first call's result to its chord, so that a batch can finish.

The chord's callback then runs for each batch that is sent, so it has to recognise repeats itself.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import Any

from celery.utils.functional import maybe_list

from ..text.loggers import get_logger
from .run import Run

logger = get_logger(__name__)


def can_answer_chord(run: Run, callback: Mapping[str, Any]) -> bool:
    """Whether the callback remembers its successes for as long as the run's task. If not, warn."""
    for first in _first_tasks(callback):
        name = first["task"]
        remedy = _remedy(run, name)
        if not remedy:
            continue
        if run.locks.shared.warned.is_new(f"callback {run.task.name} {name}"):
            logger.warning(
                "A repeat of task %s is skipped, and its chord fails, because the callback %s "
                "could otherwise run twice. To let a batch finish when it is sent again, %s",
                run.task.name,
                name,
                remedy,
                extra=run.log_fields,
            )
        return False
    return True


def needs_results(callback: Mapping[str, Any]) -> bool:
    """Whether the results of the chord's members are passed to its callback."""
    return not all(first.get("immutable") for first in _first_tasks(callback))


def _remedy(run: Run, name: str) -> str:
    """What the callback lacks, as advice; empty if it lacks nothing."""
    task = run.task.app.tasks.get(name)
    if task is None:
        return "import the callback in this worker too, and give it a lock_idempotency_key"
    options = getattr(task, "_singleton_options", None)
    if not (options and options.lock_idempotency_key):
        return "give the callback base=SingletonTask and a lock_idempotency_key for the batch"
    window = run.options.lock_duplicate_window or 0.0
    if options.lock_duplicate_window < window:
        return f"set lock_duplicate_window={math.ceil(window)} on the callback"
    return ""


def _first_tasks(signature: Mapping[str, Any]) -> Iterator[Mapping[str, Any]]:
    """The tasks with which a signature begins. If one is a repeat, it stops the steps after it."""
    kind = signature.get("subtask_type")
    if kind not in ("chain", "group", "chord"):
        yield signature
        return
    parts = list(maybe_list(signature["kwargs"]["header" if kind == "chord" else "tasks"]))
    if not parts:
        yield signature  # nothing in it would stop the steps after it
    for part in parts[:1] if kind == "chain" else parts:
        yield from _first_tasks(part)
