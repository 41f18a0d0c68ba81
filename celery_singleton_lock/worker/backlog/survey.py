"""Finds and counts the backlogs of an app, in a process that need not be a worker."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from typing import Any

from ...app.locks import AppLocks
from ...escaping import get_logger
from ..startup_warnings import tasks_that_lock
from . import open_broker
from .broker import Backlog, Broker

logger = get_logger(__name__)

#: Seconds that the broker has for each answer.
ANSWERS_IN = 2.0
#: Seconds for which a broker that has failed is not asked again, so that only one call waits.
SPARED_FOR = 10.0
_TIMEOUTS = {
    "redis": ("socket_timeout", "socket_connect_timeout"),
    "py-amqp": ("read_timeout", "write_timeout"),
}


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
        with suppress(Exception):  # the app's router may need the arguments of a call
            yield from filter(None, [default_queue(app, name)])


def known_queues(app: Any) -> list[str]:
    """The queues in the app's settings, and those of its singleton tasks."""
    routed = list(default_queues(app, (task.name for task in tasks_that_lock(app))))
    return list(dict.fromkeys((*app.amqp.queues, *routed)))


def has_broker(app: Any) -> bool:
    """Whether the app sends its calls to a broker that its settings name."""
    return bool(app.conf.broker_write_url) and not app.conf.task_always_eager


@contextmanager
def impatient_connection(app: Any) -> Iterator[Any]:
    """A connection that is not open yet. kombu's own waits for ever if the broker hangs."""
    with app.connection_for_write(connect_timeout=ANSWERS_IN) as connection:
        timeouts = dict.fromkeys(_TIMEOUTS.get(connection.transport.driver_name, ()), ANSWERS_IN)
        connection.transport_options = {**connection.transport_options, **timeouts}
        yield connection


def count_backlogs(
    app: Any, broker: Broker, queues: Iterable[str] = (), key: str = ""
) -> dict[Backlog, int]:
    """The app's backlogs that have calls, and how many. With ``key``, only those of that lock.

    RabbitMQ cannot list them, so only those of the app's known queues and of ``queues`` are found.
    """
    prefix = f"{AppLocks.of(app).address.key_prefix}{{"  # other apps may share the broker
    known = {*known_queues(app), *queues}
    counts = broker.lock_counts(key, known) if key else broker.all_counts(known)
    return {
        backlog: count
        for backlog, count in counts.items()
        if count and backlog.key.startswith(prefix)
    }


def spare_broker(app: Any) -> None:
    """Note that the broker has failed, so that it is not asked again for a while."""
    vars(app)["_singleton_broker_spared_until"] = time.monotonic() + SPARED_FOR


def is_broker_spared(app: Any) -> bool:
    """Whether the broker has failed a moment ago."""
    return bool(time.monotonic() < vars(app).get("_singleton_broker_spared_until", 0.0))


def waiting_in_backlogs(app: Any, queues: Iterable[str] = (), key: str = "") -> Counter[str]:
    """Lock key → how many calls its backlogs have. Empty if the broker does not answer."""
    found = Counter[str]()
    is_shared = AppLocks.of(app).store.is_shared_between_processes
    if is_broker_spared(app) or not (is_shared and has_broker(app)):
        return found
    try:
        with impatient_connection(app) as connection:
            if connection.transport.driver_name in _TIMEOUTS:  # other brokers have no backlogs
                connection.ensure_connection(max_retries=0)
                with closing(open_broker(app, connection)) as broker:
                    for backlog, count in count_backlogs(app, broker, queues, key).items():
                        found[backlog.key] += count
    except Exception as error:  # whatever the broker's client raises
        spare_broker(app)
        logger.warning(
            "Could not query the broker, so calls waiting in backlogs are not counted: %s", error
        )
    return found
