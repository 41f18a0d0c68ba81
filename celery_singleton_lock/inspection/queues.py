"""Messages that no worker runs yet, as the broker has them.

Only Redis can list them. RabbitMQ only reports how many there are. Most other brokers are not even
asked for that: see ``may_use_broker``.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from kombu.utils.encoding import bytes_to_str

from ..celery_glue.internals import broker_prefix, priority_lists
from ..messages.broker import redis_client
from ..worker.backlog.redis import Redis
from ..worker.brokers.access import known_queues
from ..worker.brokers.base import BYTES_AT_ONCE
from ..worker.brokers.redis_list import RETURNS_AFTER, waiting_set_key
from ..worker.remote_command import may_use_broker
from .remote import connected

#: How many messages one command reads from Redis, so that other clients have their turn in between.
READ_AT_ONCE = 500


class Message(NamedTuple):
    """One message.

    Attributes:
        task_id: The run.
        task: The name of its task.
        queue: Where it waits, or came from.
        ahead: How many stand before it there; ``None`` if a worker has fetched it.
        due_in: Seconds until the broker delivers it again, if a worker has fetched it and not
            acknowledged it.
        backlog_of: The lock key, if it waits in a backlog. ``ahead`` then counts in that backlog.
    """

    task_id: str
    task: str
    queue: str
    ahead: int | None = None
    due_in: float | None = None
    backlog_of: str | None = None


class Queues:
    """What is in the queues of an app.

    Args:
        app: The app.
    """

    def __init__(self, app: Any) -> None:
        self._app = app

    def names(self) -> list[str]:
        """The queues that the app knows, those of its singleton tasks, and all that a Redis has."""
        with connected(self._app) as connection:
            bound = _bound(connection.default_channel) if _is_redis(connection) else ()
            return list(dict.fromkeys(filter(None, (*known_queues(self._app), *bound))))

    def count(self, name: str) -> int:
        """How many messages wait in a queue; 0 if the queue does not exist, or nobody can tell."""
        if not may_use_broker(self._app):
            return 0
        with connected(self._app) as connection:
            channel = connection.default_channel
            try:
                return int(channel.queue_declare(name, passive=True).message_count)
            except connection.channel_errors:
                return 0

    def can_be_read(self) -> bool:
        """Whether the broker is Redis, the only one whose messages can be listed."""
        with connected(self._app) as connection:
            return _is_redis(connection)

    def find(
        self, is_meant: Callable[[str], bool], starts: Sequence[str], names: Iterable[str]
    ) -> list[Message]:
        """The messages whose task id passes ``is_meant``: in queues, in backlogs, or unacked.

        Args:
            is_meant: Given a task id.
            starts: Each id that is meant begins with one of these.
            names: The queues to read.
        """
        with connected(self._app) as connection:
            if not _is_redis(connection):
                return []
            channel = connection.default_channel
            queued = [
                message for message in _queued(channel, names, starts) if is_meant(message.task_id)
            ]
            return [*queued, *_unacked(Redis(self._app, connection), channel, is_meant, starts)]

    def search_unacked(self, texts: Iterable[str]) -> dict[str, bool]:
        """The texts that an unacknowledged message has, each with whether that is in a backlog."""
        missing = set(texts)
        found: dict[str, bool] = {}
        with connected(self._app) as connection:
            if not _is_redis(connection):
                return {}
            broker = Redis(self._app, connection)
            while missing:  # one of 100,000 messages is enough, so begin again without its text
                tag, entry = next(broker.search(sorted(missing)), ("", b""))
                if not tag:
                    break
                text = next(text for text in missing if text.encode() in entry)
                found[text] = bool(broker.find_place(tag))
                missing.remove(text)
        return found


def _is_redis(connection: Any) -> bool:
    return bool(connection.transport.driver_type == "redis")


def _bound(channel: Any) -> Iterator[str]:
    """The names of the queues in kombu's binding sets in Redis.

    That is every queue to which a task was sent, also by a call with ``queue=``.
    """
    from ..locking.stores.redis.admin import KEYS_PER_SCAN, as_pattern

    client = redis_client(channel)
    prefix = broker_prefix(channel)
    tables = prefix + channel.keyprefix_queue % "*"
    # as_pattern() escapes glob characters, so the final "*" is left out of it.
    for table in client.scan_iter(match=as_pattern(tables[:-1]) + "*", count=KEYS_PER_SCAN):
        for binding in map(bytes_to_str, client.smembers(table)):
            name = binding.rpartition(channel.sep)[2]
            if "pidbox" not in name and not name.startswith("celeryev"):  # those of Celery itself
                yield name


def _queued(channel: Any, names: Iterable[str], starts: Sequence[str]) -> Iterator[Message]:
    """Yield the messages in these Redis queues whose id may begin with one of ``starts``."""
    client = redis_client(channel)
    prefix = broker_prefix(channel)
    texts = [json.dumps(start)[:-1].encode() for start in starts]
    for name in names:
        ahead = 0
        for key in priority_lists(channel, name):
            left = client.llen(prefix + key)
            count = 10
            while left > 0:  # workers fetch from the end
                batch = client.lrange(prefix + key, max(0, left - count), left - 1)
                largest = max(map(len, batch), default=1)
                left = left - count
                count = min(READ_AT_ONCE, 1 + BYTES_AT_ONCE // largest)
                for text in reversed(batch):
                    if any(marker in text for marker in texts):  # much faster than to parse it
                        yield _read(json.loads(text))._replace(queue=name, ahead=ahead)
                    ahead += 1


def _unacked(
    broker: Redis, channel: Any, is_meant: Callable[[str], bool], starts: Sequence[str]
) -> Iterator[Message]:
    """Yield the messages that are meant among those in backlogs, and those that workers have."""
    client = redis_client(channel)
    index = broker_prefix(channel) + channel.unacked_index_key
    for tag, entry in broker.search([json.dumps(start)[:-1] for start in starts]):
        payload, exchange, routing_key = json.loads(entry)
        message = _read(payload)._replace(queue=routing_key or exchange)
        if not is_meant(message.task_id):
            continue
        if place := broker.find_place(tag):
            yield message._replace(backlog_of=place[0], ahead=place[1])
            continue
        # A singleton's message that waited in a dead worker does not wait for the visibility
        # timeout: see worker/brokers/redis_list.py.
        parked: Any = client.zscore(waiting_set_key(channel), tag)
        since: Any = client.zscore(index, tag) or 0.0
        due = parked + RETURNS_AFTER if parked else since + channel.visibility_timeout
        yield message._replace(due_in=max(0.0, due - time.time()))


def _read(message: dict[str, Any]) -> Message:
    """The task id and name of a raw kombu message. The caller fills in the queue."""
    headers = message.get("headers") or {}
    properties = message.get("properties") or {}
    task_id = headers.get("id") or properties.get("correlation_id")
    return Message(str(task_id), str(headers.get("task") or ""), "")
