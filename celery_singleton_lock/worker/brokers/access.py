"""How a process that need not be a worker finds the queues of an app, and asks their broker."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from typing import Any

from ...app.locked_tasks import tasks_that_lock
from ...celery_glue.state import StateKey
from ...text.loggers import get_logger

logger = get_logger(__name__)

#: Seconds that the broker has for each answer.
ANSWERS_IN = 2.0
#: Seconds for which a broker that has failed is not asked again, so that only one call waits.
SPARED_FOR = 10.0
#: The brokers that have backlogs → the transport options for their timeouts.
TIMEOUT_OPTIONS = {
    "redis": ("socket_timeout", "socket_connect_timeout"),
    "py-amqp": ("read_timeout", "write_timeout"),
}

#: Of an app: until when its broker is not asked, by the monotonic clock.
_SPARED_UNTIL = StateKey(float)


def default_queue(app: Any, task_name: str) -> str:
    """The queue to which calls of a task go by default; empty if that is no single queue."""
    own = getattr(app.tasks.get(task_name), "queue", None)
    route = app.amqp.router.route({"queue": own} if own else {}, task_name)
    queue = route.get("queue")
    if queue is not None:
        return str(getattr(queue, "name", queue))
    return "" if route.get("exchange") else str(app.conf.task_default_queue)


def default_queues(app: Any, task_names: Iterable[str]) -> Iterator[str]:
    """The default queues of those tasks that have one."""
    for name in task_names:
        try:
            yield from filter(None, [default_queue(app, name)])
        except Exception as error:  # noqa: BLE001 -- a router may need the arguments of a call
            logger.debug("Could not find the default queue of task %s: %r", name, error)


def known_queues(app: Any) -> list[str]:
    """The queues in the app's settings, and those of its singleton tasks."""
    routed = list(default_queues(app, (task.name for task in tasks_that_lock(app))))
    return list(dict.fromkeys((*app.amqp.queues, *routed)))


def has_broker(app: Any) -> bool:
    """Whether the app sends its calls to a broker that its settings name."""
    return bool(app.conf.broker_write_url) and not app.conf.task_always_eager


def impatient_connection(app: Any) -> Any:
    """A connection that is not open yet. kombu's own waits for ever if the broker hangs."""
    connection = app.connection_for_write(connect_timeout=ANSWERS_IN)
    timeouts = dict.fromkeys(TIMEOUT_OPTIONS.get(connection.transport.driver_name, ()), ANSWERS_IN)
    connection.transport_options = {**connection.transport_options, **timeouts}
    return connection


def spare_broker(app: Any) -> None:
    """Note that the broker has failed, so that it is not asked again for a while."""
    _SPARED_UNTIL.set(app, time.monotonic() + SPARED_FOR)


def is_broker_spared(app: Any) -> bool:
    """Whether the broker has failed a moment ago."""
    return time.monotonic() < _SPARED_UNTIL.get(app)
