"""kombu transports that lose messages as those for Pub/Sub and Kafka do, but need only SQLite."""

from __future__ import annotations

from concurrent.futures import Future
from pathlib import Path

from kombu.transport import TRANSPORT_ALIASES, sqlalchemy, virtual
from sqlalchemy import create_engine

#: Broker → the transport in its URL.
TRANSPORTS = {"database": "sqla", "pubsub": "likepubsub", "kafka": "likekafka"}
TRANSPORT_ALIASES.update(likepubsub=f"{__name__}:PubSub", likekafka=f"{__name__}:Kafka")
#: For ``filterwarnings``: kombu uses a feature that SQLAlchemy 2.1 has deprecated.
NOLOAD = "ignore:The ``noload`` loader strategy"


def url_of(broker: str, folder: Path) -> str:
    """The URL of a new broker in this folder."""
    return f"{TRANSPORTS[broker]}+sqlite:///{folder / 'broker.db'}"


class _Channel(sqlalchemy.Channel):
    #: Whether the broker refuses all messages of this process.
    refuses = False

    def _engine_from_config(self):
        return create_engine(self.connection.client.hostname)  # without the transport options


class PubSub(sqlalchemy.Transport):
    """Publishes to the exchange of a declared queue, where subscriptions filter by routing key."""

    driver_type = "gcpubsub"

    class Channel(_Channel):
        """Leaves unacknowledged messages to the broker."""

        do_restore = False

        def __init__(self, *args, **kwargs):
            super().__init__(*args, **kwargs)
            self.publisher = _Publisher(self)

        def _put(self, queue, message, **_):
            (topic,) = (binding.exchange for binding in self.state.queue_bindings(queue))
            self.publisher.publish(topic, message)


class _Publisher:
    def __init__(self, channel):
        self._channel = channel

    def publish(self, topic, message):
        channel, future = self._channel, Future()
        if channel.refuses:
            future.set_exception(PermissionError("not allowed to publish"))
            return future
        key = message["properties"]["delivery_info"]["routing_key"]
        for queue in channel._lookup(topic, key):
            _Channel._put(channel, queue, message)
        future.set_result("its id")
        return future


class Kafka(sqlalchemy.Transport):
    """Reports a refusal only to a callback, and never delivers a message again."""

    driver_type = "kafka"

    class Channel(_Channel):
        """Takes a message off its queue when it is received."""

        class QoS(virtual.QoS):
            """Returns no message to its queue."""

            def reject(self, delivery_tag, requeue=False):
                self.ack(delivery_tag)

            def restore_unacked_once(self, stderr=None):
                self._on_collect.cancel()

        def _put(self, queue, message, **_):
            if not self.refuses:
                super()._put(queue, message)
            config = self.connection.client.transport_options.get("kafka_producer_config", {})
            if report := config.get("on_delivery"):
                report("not allowed to publish" if self.refuses else None, None)
