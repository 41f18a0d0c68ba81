"""What the app's broker lets a worker do with messages that it does not run yet."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import redis

#: Seconds until kombu's Redis transport delivers an unacknowledged message anew, by default.
VISIBILITY_TIMEOUT = 3600.0
#: Seconds after which a call that nobody has fetched leaves its backlog in RabbitMQ.
LONGEST_IN_BACKLOG = 86400
#: Headers in which a quorum queue notes how often a message has come back to it.
DELIVERY_COUNT_HEADERS = ("x-delivery-count", "x-acquired-count")
#: The default delivery limit of a quorum queue, since RabbitMQ 4.0. The queue drops a message that
#: has come back more often.
DEFAULT_LIMIT = 20
#: When a worker dies, all messages that it had parked return to their queue, and each return
#: counts. So a message is sent anew after half of its queue's delivery limit, and after so many
#: returns at the latest, because a policy of the broker may have set a lower limit.
MAX_REDELIVERIES = 3


def read_visibility_timeout(options: Mapping[str, Any] | None) -> float:
    """Seconds until a message is delivered again, by the transport options of an app or connection.

    Only Redis and the like have one.
    """
    return float((options or {}).get("visibility_timeout") or VISIBILITY_TIMEOUT)


def redis_client(channel: Any) -> redis.Redis:
    """A client for the Redis of a channel, over its connections.

    kombu's own client puts the ``global_keyprefix`` before the keys, but only in the commands that
    kombu uses. With this client, callers add the prefix themselves.
    """
    import redis  # here, because it takes longer than all else that a publisher imports of us

    return redis.Redis(connection_pool=channel.pool)


@contextmanager
def written_together(connection: Any) -> Iterator[None]:
    """Send all that this block writes to a py-amqp connection in one packet. It must not wait."""
    from amqp.method_framing import frame_writer

    unsent = bytearray()
    own = connection.frame_writer
    connection.frame_writer = frame_writer(connection, SimpleNamespace(write=unsent.extend))
    try:
        yield
    finally:
        connection.frame_writer = own
    connection.transport.write(unsent)


def has_quorum_queues(app: Any) -> bool:
    """Whether any queue of the app is a quorum queue.

    With one, RabbitMQ refuses a global prefetch limit, shared by all consumers of the worker.
    """
    return any(
        (queue.queue_arguments or {}).get("x-queue-type") == "quorum"
        for queue in app.amqp.queues.values()
    )


def has_one_active_consumer(queue: Any) -> bool:
    """Whether only one of a queue's consumers gets messages, until it is gone."""
    return bool((queue.queue_arguments or {}).get("x-single-active-consumer"))


def server_version(connection: Any) -> tuple[int, ...]:
    """The first two numbers of RabbitMQ's version; empty for another broker."""
    properties = getattr(connection.connection, "server_properties", None) or {}
    return tuple(map(int, re.findall(r"\d+", str(properties.get("version", "")))[:2]))


def delivery_limit(queue: Any, consumer: Any) -> int | None:
    """How often a message may come back to a queue; ``None`` for no limit.

    A policy of the broker may set another limit, which no client can ask for over AMQP.
    """
    arguments = queue.queue_arguments or {}
    limit = arguments.get("x-delivery-limit")
    if isinstance(limit, int):
        return limit if limit >= 0 else None
    is_quorum = arguments.get("x-queue-type") == "quorum"
    return DEFAULT_LIMIT if is_quorum and server_version(consumer.connection) >= (4,) else None
