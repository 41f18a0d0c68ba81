"""What a worker logs and signals when a run begins to wait."""

from __future__ import annotations

import logging
from typing import Any

from ...app.events import emit, log_fields
from ...escaping import get_logger, task_id_str
from ...signals import lock_refused
from ..brokers.base import fetched_from

logger = get_logger(__name__)

#: The tasks for which :func:`warn_of_priority` has warned.
_with_priority: set[str] = set()


def warn_of_priority(task_name: str, message: Any) -> None:
    """Warn once for each task that a message with a priority has to wait."""
    if message.properties.get("priority") and task_name not in _with_priority:
        _with_priority.add(task_name)
        logger.warning(
            "A call of task %s has a priority, but has to wait for its lock. Waiting calls "
            "acquire the lock in order of arrival, regardless of priority. To let urgent calls go "
            "first, give them a separate lock",
            task_name,
        )


def log_wait(request: Any, key: str) -> None:
    """Log that a run waits in line. Only the first time, also send ``lock_refused``."""
    task, task_id, waiting = request.task, task_id_str(request.id), request.waiting
    is_first_time = not waiting.logged.startswith("wait")
    # A call from a backlog began to wait long ago, and will soon log that it has its lock.
    level = logging.INFO if is_first_time and not fetched_from(request.message) else logging.DEBUG
    log_args = task.name, task_id, key
    logger.log(
        level, "Task %s[%s] is waiting in line for %s", *log_args, extra=log_fields(*log_args)
    )
    if is_first_time:
        warn_of_priority(request.task.name, request.message)
        how_long = {"waited": waiting.seconds(), "requeues": waiting.requeues}
        options = request.lock_options
        emit(lock_refused, task, options, task_id, key, outcome="wait", **how_long)
