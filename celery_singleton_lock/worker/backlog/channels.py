"""The consumers with which a worker fetches from its backlogs in RabbitMQ.

They are on Celery's connection, so that its loop receives the calls, and the calls return when that
is lost. They have channels of their own, for a prefetch limit of their own, and only a few share
one, because a hosted broker limits that. No method but the last waits for the broker's answer,
because the main loop must not stand still.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Any

from amqp import spec
from amqp.exceptions import ConsumerCancelled

from ..brokers.limits import BROKER_LIMITS, note_cancel
from ..brokers.prefetch import set_quota

#: How many of a connection's channels are left for Celery, and for the app's own consumers.
OTHER_CHANNELS = 8


@dataclass
class _Consumer:
    channel: Any
    tag: str
    #: Its last messages. Some may be acknowledged.
    messages: list[Any] = field(default_factory=list)
    #: Whether the messages that are still on their way to it go back.
    refuses: bool = False


class Channels:
    """At most one consumer for each backlog, by the name of its queue.

    Args:
        consumer: Celery's consumer, which is connected.

    Attributes:
        most: How many consumers there may be.
    """

    def __init__(self, consumer: Any) -> None:
        self._consumer = consumer
        self._limits = BROKER_LIMITS.get(consumer)
        self._connection = consumer.connection.connection  # py-amqp's
        channels = self._limits.channels or max(1, self._connection.channel_max - OTHER_CHANNELS)
        self.most: int = channels * self._limits.consumers_per_channel
        self._consumers: dict[str, _Consumer] = {}
        #: Each channel → how many consumers it has.
        self._channels: Counter[Any] = Counter()
        self._idle: set[Any] = set()
        # RabbitMQ may still know a tag that it has cancelled, so none is used twice.
        self._tags = (f"singleton-{number}" for number in count())

    def __contains__(self, queue: str) -> bool:
        return queue in self._consumers

    def consume(
        self, queue: str, window: int, arguments: dict[str, Any], receive: Callable[[Any], None]
    ) -> None:
        """Have ``receive`` get messages, of which ``window`` may be unacknowledged."""
        new = _Consumer(self._channel_with_room(), next(self._tags))
        self._consumers[queue] = new
        self._channels[new.channel] += 1
        self._idle.discard(new.channel)
        set_quota(new.channel, window)
        new.channel.basic_consume(
            queue,
            new.tag,
            nowait=True,
            arguments=arguments,
            callback=partial(_deliver, new, receive),
            on_cancel=partial(self._on_cancel, queue, new),
        )

    def _channel_with_room(self) -> Any:
        for channel, consumers in self._channels.items():
            if consumers < self._limits.consumers_per_channel:
                return channel
        channel = self._connection.Channel(self._connection)
        channel.send_method(spec.Channel.Open, "s", ("",))
        self._limits.open_channels = len(self._channels) + 1
        return channel

    def _on_cancel(self, queue: str, cancelled: _Consumer, tag: str) -> None:
        """RabbitMQ has cancelled a consumer, because of a timeout or because its queue is gone."""
        if _has_messages(cancelled) and note_cancel(self._consumer, queue):
            # The broker has taken them back. Celery connects again then, as for its own queues.
            raise ConsumerCancelled(tag, spec.Basic.Cancel)
        if self._consumers.get(queue) is cancelled:
            self.cancel(queue)

    def has_messages(self, queue: str) -> bool:
        """Whether messages of this queue's consumer are unacknowledged."""
        return queue in self._consumers and _has_messages(self._consumers[queue])

    def cancel(self, queue: str, refuses: bool = False) -> None:
        """End a queue's consumer, if any. With ``refuses``, requeue what is still on its way."""
        if old := self._consumers.pop(queue, None):
            old.refuses = refuses
            self._channels[old.channel] -= 1
            # With an answer, at which py-amqp forgets the consumer's callbacks.
            old.channel.send_method(spec.Basic.Cancel, "sb", (old.tag, False))

    def close_idle(self) -> None:
        """Close the channels that were idle at the last call too. Other clients may need them."""
        idle = {channel for channel in self._channels if not channel.callbacks}
        if idle:
            idle -= {m.channel for m in list(self._limits.arrivals) if not m.acknowledged}
        # Not at once, because a channel that closes loses the acknowledgements that it still has.
        for channel in idle & self._idle:
            del self._channels[channel]
            channel.send_method(spec.Channel.Close, "BsBB", (200, "", 0, 0))
        self._idle = idle - self._idle

    def cancel_all(self) -> None:
        """End all consumers, and wait until no message is on its way to them."""
        while self._consumers:
            _, old = self._consumers.popitem()
            old.channel.basic_cancel(old.tag)


def _deliver(to: _Consumer, receive: Callable[[Any], None], raw: Any) -> None:
    message = to.channel.message_to_python(raw)
    if to.refuses:
        message.requeue()
        return
    to.messages = [*(earlier for earlier in to.messages if not earlier.acknowledged), message]
    receive(message)


def _has_messages(consumer: _Consumer) -> bool:
    return not all(message.acknowledged for message in consumer.messages)
