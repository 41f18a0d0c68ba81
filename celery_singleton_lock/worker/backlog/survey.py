"""Finds and counts the backlogs of an app, in a process that need not be a worker."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable
from typing import Any

from ...app.locks import AppLocks
from ...celery_glue.state import StateKey
from ...locking.stores.client.free_list import FreeList
from ...text.loggers import get_logger
from ..brokers.access import (
    ANSWERS_IN,
    TIMEOUT_OPTIONS,
    has_broker,
    impatient_connection,
    is_broker_spared,
    known_queues,
    spare_broker,
)
from ..brokers.base import Backlog, Broker
from . import open_broker
from .rabbitmq import RabbitMQ

logger = get_logger(__name__)

#: Of an app: each :class:`_ReusableBroker` that is not in use.
_FREE_BROKERS = StateKey(FreeList)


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


def waiting_in_backlogs(
    app: Any, queues: Iterable[str] = (), key: str = "", more_urgent_than: float = -math.inf
) -> Counter[str]:
    """Lock key → how many calls its backlogs have. Empty if the broker does not answer."""
    found: Counter[str] = Counter()
    is_shared = AppLocks.of(app).store.is_shared_between_processes
    if is_broker_spared(app) or not is_shared or not has_broker(app):
        return found
    try:
        for backlog, count in _ask_broker(app, [*queues], key).items():
            if backlog.urgency > more_urgent_than:
                found[backlog.key] += count
    except Exception as error:  # noqa: BLE001 -- whatever the broker's client raises
        spare_broker(app)
        logger.warning(
            "Could not query the broker, so calls waiting in backlogs are not counted: %s", error
        )
    return found


def _ask_broker(app: Any, queues: Iterable[str], key: str) -> dict[Backlog, int]:
    """As :func:`count_backlogs`, over the last call's connection: a view may ask for many locks."""
    reused, _ = _FREE_BROKERS.get(app).take()
    if reused:
        try:
            return reused.count(queues, key)  # type: ignore[no-any-return]
        except Exception as error:  # noqa: BLE001 -- the broker or a proxy may have dropped it
            logger.debug("Could not reuse the connection to the broker: %r", error)
    connection = impatient_connection(app)
    if connection.transport.driver_name not in TIMEOUT_OPTIONS:
        return {}  # other brokers have no backlogs
    return _ReusableBroker(app, connection).count(queues, key)


class _ReusableBroker:
    """A broker and its connection, with the two methods that ``FreeList`` calls."""

    def __init__(self, app: Any, connection: Any) -> None:
        self._app = app
        self._connection = connection
        if not RabbitMQ.fits(connection):  # that opens one of its own
            connection.ensure_connection(max_retries=0)
        self._broker = open_broker(app, connection)
        self._broker.answers_in = ANSWERS_IN

    def count(self, queues: Iterable[str], key: str) -> dict[Backlog, int]:
        """Ask the broker, and leave the connection for the next call unless that fails."""
        try:
            counts = count_backlogs(self._app, self._broker, queues, key)
        except BaseException:
            self.disconnect()
            raise
        free = _FREE_BROKERS.get(self._app)
        free.put(self, free.era)
        return counts

    def can_read(self, timeout: float) -> bool:  # noqa: ARG002
        """Only a request shows whether the broker has closed the connection."""
        return False

    def disconnect(self) -> None:
        """Close it, also if it is broken."""
        self._broker.close()
        try:
            self._connection.release()
        except Exception as error:  # noqa: BLE001 -- it must not end the thread of the FreeList
            logger.debug("Could not close the connection to the broker: %r", error)
