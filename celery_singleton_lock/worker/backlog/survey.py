"""Finds and counts the backlogs of an app, in a process that need not be a worker."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable
from contextlib import closing
from typing import Any

from ...app.locks import AppLocks
from ...escaping import get_logger
from ..brokers.access import (
    TIMEOUT_OPTIONS,
    has_broker,
    impatient_connection,
    is_broker_spared,
    known_queues,
    spare_broker,
)
from ..brokers.base import Backlog, Broker
from . import open_broker

logger = get_logger(__name__)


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
        with impatient_connection(app) as connection:
            if (
                connection.transport.driver_name in TIMEOUT_OPTIONS
            ):  # other brokers have no backlogs
                connection.ensure_connection(max_retries=0)
                with closing(open_broker(app, connection)) as broker:
                    for backlog, count in count_backlogs(app, broker, queues, key).items():
                        if backlog.urgency > more_urgent_than:
                            found[backlog.key] += count
    except Exception as error:  # noqa: BLE001 -- whatever the broker's client raises
        spare_broker(app)
        logger.warning(
            "Could not query the broker, so calls waiting in backlogs are not counted: %s", error
        )
    return found
