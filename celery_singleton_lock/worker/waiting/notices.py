"""What a worker logs and signals when a run begins to wait."""

from __future__ import annotations

import logging
from typing import Any

from ...app.checks import only_warning
from ...app.events import emit, log_fields
from ...celery_glue.state import StateKey
from ...signals import lock_refused
from ...text.escaping import task_id_str
from ...text.loggers import get_logger
from ..base_request import BaseRequest, options_of
from ..brokers.base import fetched_from
from ..startup_warnings import configured_route

logger = get_logger(__name__)

#: Of an app: lock name → the priorities of the calls that have waited in this worker.
_PRIORITIES = StateKey[dict[str, list[Any]]](dict)
#: Of a task.
_HAS_WARNED_OF_PRIORITY = StateKey(bool)


@only_warning("warn_of_priority")
def warn_of_priority(app: Any, task_name: str, message: Any) -> None:
    """Warn once for each task that a message has to wait, and that its priority is ignored.

    A default priority makes no difference, unless other calls that have waited had another.
    """
    task = app.tasks.get(task_name)
    options = getattr(task, "_singleton_options", None)
    if not options or options.lock_order == "priority" or options.policy.drops_duplicates:
        return
    priority = message.properties.get("priority") or 0
    seen = _PRIORITIES.get(app).setdefault(options.lock_name, [])
    if priority in seen or _HAS_WARNED_OF_PRIORITY.get(task):
        return
    seen.append(priority)
    defaults = 0, task.priority, configured_route(task).get("priority")
    if len(seen) > 1 or priority not in defaults:
        _HAS_WARNED_OF_PRIORITY.set(task, True)
        logger.warning(
            "A call of task %s has a priority, but has to wait for its lock. Waiting calls "
            "acquire the lock in order of arrival, regardless of priority. To let urgent calls go "
            'first, set lock_order="priority" on the task',
            task_name,
        )


def log_wait(request: BaseRequest, key: str) -> None:
    """Log that a run waits in line. Only the first time, also send ``lock_refused``."""
    task = request.task
    task_id = task_id_str(request.id)
    waiting = request.waiting
    is_first_time = not waiting.logged.startswith("wait")
    # A call from a backlog began to wait long ago, and will soon log that it has its lock.
    level = logging.INFO if is_first_time and not fetched_from(request.message) else logging.DEBUG
    log_args = task.name, task_id, key
    logger.log(
        level, "Task %s[%s] is waiting in line for %s", *log_args, extra=log_fields(*log_args)
    )
    if is_first_time:
        warn_of_priority(task.app, task.name, request.message)
        how_long = {"waited": waiting.seconds(), "requeues": waiting.requeues}
        options = options_of(request)
        emit(lock_refused, task, options, task_id, key, outcome="wait", **how_long)
