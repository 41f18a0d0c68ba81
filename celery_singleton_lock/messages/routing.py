"""Which queues get a message, as far as the app knows its queues."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from itertools import product
from typing import Any, NamedTuple

from kombu.common import Broadcast

from ..celery_glue.internals import consumer_tags
from ..celery_glue.state import StateKey
from .broker import delivery_limit, has_one_active_consumer
from .other_brokers import can_address_one_queue

#: Exchanges that send each message to one of their queues.
_TO_ONE = frozenset(("x-consistent-hash", "x-modulus-hash", "x-random"))


class Source(NamedTuple):
    """What holds for all messages from one queue. ``Delivery`` explains the fields."""

    queue: str = ""
    can_requeue: bool = False
    is_alone: bool = False
    can_be_parked: bool = False
    limit: int | None = None


#: Of a consumer: queue name → the queue, the app's queues, their number, and the result.
_SOURCES = StateKey[dict[str, tuple[Any, Any, int, Source]]](dict)
#: Of a consumer: kombu's consumer for the current connection, and its :func:`old_consumer_tags`.
_OLD_TAGS = StateKey[tuple[Any, dict[str, str]]](lambda: (None, {}))


class _Binding(NamedTuple):
    exchange: str
    kind: str
    key: str


def source_queue(consumer: Any, info: Mapping[str, Any]) -> Any:
    """The queue that a message was consumed from; ``None`` if it may have been one of several."""
    task_consumer = getattr(consumer, "task_consumer", None)
    if task_consumer is None:
        return None
    tag = info.get("consumer_tag")
    if tag is not None:
        tags = consumer_tags(task_consumer)
        old = old_consumer_tags(consumer)
        queues = task_consumer.queues
        found = [
            candidate
            for candidate in queues
            if tag in (tags.get(candidate.name), old.get(candidate.name))
        ]
    elif info.get("exchange"):
        found = [queue for queue in task_consumer.queues if _may_bring(queue, info)]
    else:  # the message was sent straight to a queue
        name = str(info.get("routing_key"))
        found = [queue for queue in task_consumer.queues if queue.name == name]
    return found[0] if len(found) == 1 else None


def old_consumer_tags(consumer: Any) -> dict[str, str]:
    """Queue name → the consumer tag that it had before. Messages may be on their way to that."""
    task_consumer, tags = _OLD_TAGS.get(consumer)
    if task_consumer is not consumer.task_consumer:
        tags = {}
        _OLD_TAGS.set(consumer, (consumer.task_consumer, tags))
    return tags


def _may_bring(queue: Any, info: Mapping[str, Any]) -> bool:
    """Whether a message with this ``delivery_info`` may have come from ``queue``.

    For brokers without AMQP, where no consumer tag names the queue.
    """
    message = _Binding(info["exchange"], "direct", str(info.get("routing_key")))
    return any(_may_overlap(binding, message, is_amqp=False) for binding in _bindings(queue))


def is_broadcast(queue: Any, is_amqp: bool) -> bool:
    """Whether each worker may have a queue like this, with its own copy of each message.

    This app does not know the queues of other workers.
    """
    if not any(binding.kind == "fanout" for binding in _bindings(queue)):
        return False
    return not is_amqp or isinstance(queue, Broadcast) or queue.auto_delete or queue.exclusive


def message_source(consumer: Any, queue: Any, is_amqp: bool) -> Source:
    """What holds for the messages from ``queue``, which is ``None`` if it is not known.

    The answer is cached until the app has another number of queues, or the consumer has another
    object for this one, as it does with each new connection.
    """
    if queue is None or not queue.name:
        return Source()
    cache = _SOURCES.get(consumer)
    if queue.name in cache:
        known, queues, count, source = cache[queue.name]
        if known is queue and len(queues) == count:
            return source
    queues = consumer.app.amqp.queues
    is_for_all = is_broadcast(queue, is_amqp)
    count = len(queues)
    # Without AMQP, a broadcast is not stored in queues, so a message that is sent to one queue
    # alone reaches no worker.
    can_requeue = is_amqp or not is_for_all
    is_shared = _is_shared(queue, queues, is_amqp)
    connection = getattr(consumer, "connection", None)
    if is_shared and connection and not can_address_one_queue(connection):
        can_requeue = False  # each requeue would put one more copy into the other queues
    source = Source(
        queue.name,
        can_requeue,
        is_alone=not (is_for_all or is_shared),
        # Only this worker gets such a queue's messages. If parked ones used up its prefetch
        # quota, the one that they wait for, such as the holder's retry, could not come.
        can_be_parked=can_requeue and not has_one_active_consumer(queue),
        limit=delivery_limit(queue, consumer),
    )
    cache[queue.name] = queue, queues, count, source
    return source


def _is_shared(queue: Any, queues: Mapping[str, Any], is_amqp: bool) -> bool:
    """Whether another one of ``queues`` may get the same messages."""
    others = [other for other in queues.values() if other.name != queue.name]
    theirs = {binding for other in others for binding in _bindings(other)}
    return any(_may_overlap(*pair, is_amqp) for pair in product(_bindings(queue), theirs))


def _bindings(queue: Any) -> Iterator[_Binding]:
    sources = [(queue.exchange, queue.routing_key)] if queue.exchange is not None else []
    sources += [(binding.exchange, binding.routing_key) for binding in queue.bindings or ()]
    for exchange, key in sources:
        yield _Binding(exchange.name, exchange.type, key or "")


def _may_overlap(one: _Binding, other: _Binding, is_amqp: bool) -> bool:
    """Whether both bindings may bring the same message."""
    if one.exchange != other.exchange or one.kind in _TO_ONE:
        return False
    if one.kind == "direct":
        return one.key == other.key
    return one.kind != "topic" or _overlap(_words(one.key, is_amqp), _words(other.key, is_amqp))


def _words(pattern: str, is_amqp: bool) -> tuple[str, ...]:
    """Split a topic pattern into words as AMQP reads them: * is one word, # any number of them."""
    if not is_amqp:
        # Then kombu itself compares patterns, and its * stands for one word or more.
        pattern = re.sub(r"(?<![^.])\*(?![^.])", "*.#", pattern)
    return tuple(pattern.split("."))


def _overlap(one: tuple[str, ...], other: tuple[str, ...]) -> bool:
    """Whether some routing key fits both patterns: * is any word, # any number of them."""
    # A dot marks the end, because no word has one.
    one = (*one, ".")
    other = (*other, ".")
    # How many words of each pattern the beginning of some routing key can use up.
    reached = {(0, 0)}
    for (here, word), (there, other_word) in product(enumerate(one), enumerate(other)):
        if (here, there) not in reached:
            continue
        if "#" in (word, other_word):
            reached |= {(here + 1, there), (here, there + 1)}
        elif word == other_word or "*" in (word, other_word):
            reached.add((here + 1, there + 1))
    return (len(one) - 1, len(other) - 1) in reached
