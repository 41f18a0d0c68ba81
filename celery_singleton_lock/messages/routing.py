"""Which queues get a message, as far as the app knows its queues."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from functools import lru_cache
from itertools import product
from typing import Any, NamedTuple

from kombu.common import Broadcast

from ..internals import consumer_tags_of

#: Exchanges that send each message to one of their queues.
_TO_ONE = frozenset(("x-consistent-hash", "x-modulus-hash", "x-random"))
#: Where an app remembers the answers of :func:`is_alone`.
_ALONE = "_singleton_alone"


class _Binding(NamedTuple):
    exchange: str
    kind: str
    key: str


def queue_of(consumer: Any, info: Mapping[str, Any]) -> Any:
    """The queue that a message was consumed from; ``None`` if it may have been one of several."""
    task_consumer = getattr(consumer, "task_consumer", None)
    if task_consumer is None:
        return None
    tag = info.get("consumer_tag")
    if tag is None:
        found = [each for each in task_consumer.queues if _may_bring(each, info)]
    else:
        tags = consumer_tags_of(task_consumer)
        found = [each for each in task_consumer.queues if tags.get(each.name) == tag]
    return found[0] if len(found) == 1 else None


def _may_bring(queue: Any, info: Mapping[str, Any]) -> bool:
    """Whether a message with this ``delivery_info`` may have come from ``queue``.

    For brokers without AMQP, where no consumer tag names the queue.
    """
    exchange, routing_key = info.get("exchange") or "", str(info.get("routing_key"))
    if not exchange:
        return bool(queue.name == routing_key)
    message = _Binding(exchange, "direct", routing_key)
    return any(_may_meet(each, message, is_amqp=False) for each in _bindings(queue))


def is_broadcast(queue: Any, is_amqp: bool) -> bool:
    """Whether each worker may have a queue like this, with its own copy of each message.

    This app does not know the queues of other workers.
    """
    if not any(each.kind == "fanout" for each in _bindings(queue)):
        return False
    return not is_amqp or isinstance(queue, Broadcast) or queue.auto_delete or queue.exclusive


def is_alone(consumer: Any, queue: Any, is_amqp: bool) -> bool:
    """Whether no other queue that the app knows gets the same messages.

    An app can have many queues, so the answer is cached until their number changes.
    """
    queues = consumer.app.amqp.queues
    cache = vars(consumer.app).setdefault(_ALONE, {})
    cache_key = queue.name, len(queues)
    if cache_key not in cache:
        others = [each for each in queues.values() if each.name != queue.name]
        theirs = {each for other in others for each in _bindings(other)}
        is_shared = any(_may_meet(*each, is_amqp) for each in product(_bindings(queue), theirs))
        cache[cache_key] = not (is_shared or is_broadcast(queue, is_amqp))
    return bool(cache[cache_key])


def _bindings(queue: Any) -> Iterator[_Binding]:
    sources = [(queue.exchange, queue.routing_key)] if queue.exchange is not None else []
    sources += [(each.exchange, each.routing_key) for each in queue.bindings or ()]
    for exchange, key in sources:
        yield _Binding(exchange.name, exchange.type, key or "")


def _may_meet(one: _Binding, other: _Binding, is_amqp: bool) -> bool:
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


@lru_cache(maxsize=1024)
def _overlap(one: tuple[str, ...], other: tuple[str, ...]) -> bool:
    """Whether some routing key fits both patterns: * is any word, # any number of them."""
    if not one or not other:
        return all(word == "#" for word in (*one, *other))
    if one[0] == "#" or other[0] == "#":
        return _overlap(one[1:], other) or _overlap(one, other[1:])
    is_same_word = one[0] == other[0] or "*" in (one[0], other[0])
    return is_same_word and _overlap(one[1:], other[1:])
