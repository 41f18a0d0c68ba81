"""Backlogs: the far end of a long line waits in the broker, and not in a worker's memory.

There is one backlog for each queue and lock. A worker parks the first runs of a line, and moves the
others to the backlog, each with its place in line. Every worker of the queue then fetches a few at
a time. The broker also has the list of backlogs, so neither a worker nor the lock store has to
survive. If no worker looks after a backlog, as after an uninstall, its calls return to their queue.

- ``redis``, ``rabbitmq``: how these two store a backlog. Other brokers have no backlogs.
- ``channels``, ``record``: on RabbitMQ, how a worker consumes them, and a second list of them.
- ``mover``, ``fetcher``: how calls leave a worker, and come back. ``waiting.overflow`` decides
  which runs leave. ``jobs`` keeps their calls to the broker from blocking the main loop.
- ``stopping``: what becomes of them in a warm shutdown, and when a worker leaves a queue.
- ``survey``: how commands count them.
"""

from __future__ import annotations

from typing import Any

from ..brokers.base import Broker
from ..brokers.sqs import SQS
from .rabbitmq import RabbitMQ
from .redis import Redis


def open_broker(app: Any, connection: Any) -> Broker:
    """The backlogs in the broker of this kombu connection, which has to be open."""
    kind = next(
        (broker_class for broker_class in (Redis, RabbitMQ, SQS) if broker_class.fits(connection)),
        Broker,
    )
    return kind(app, connection)
