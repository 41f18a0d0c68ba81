"""How a run is requeued on a broker that is not RabbitMQ, Redis or SQS.

The run's old message is acknowledged as soon as the new one is published. So a publish has to raise
unless the message is in its queue, and some of kombu's transports do not see to that:

- Pub/Sub publishes in the background, and drops the error. It finds a queue only if this process
  has declared it, and the queue's subscription only takes messages with its routing key. If two
  queues have the same exchange and routing key, their runs have to wait in a slot.
- Kafka drops the delivery report.
- SQLAlchemy rolls back a failed commit, and older releases of kombu do not raise after that.
- The filesystem may be written in another folder than the one that workers read. And a worker that
  takes a file before it is complete crashes, and loses the message.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from ..celery_glue.internals import PUT, wrapped


def is_untested(connection: Any) -> bool:
    """Whether a kombu connection is to none of the supported brokers, nor to the one in memory."""
    # By the prefix, because the transports for Redis Cluster have names of their own.
    return not connection.transport.driver_type.startswith(("amqp", "redis", "sqs", "memory"))


def can_address_one_queue(connection: Any) -> bool:
    """Whether a message can be sent to only one of two queues that have the same binding."""
    return bool(connection.transport.driver_type != "gcpubsub")


def options_for_requeueing(connection: Any, seconds: float) -> dict[str, Any]:
    """The transport options to change for requeueing. A publish may take ``seconds``."""
    options = connection.transport_options
    kind = connection.transport.driver_type
    if kind == "kafka":
        ours = {"on_delivery": _raise_if_undelivered, "message.timeout.ms": int(seconds * 1000)}
        return {"kafka_producer_config": {**(options.get("kafka_producer_config") or {}), **ours}}
    return {}


def _raise_if_undelivered(error: Any, _message: Any) -> None:
    """Kafka's delivery report. The producer's ``flush()`` passes the exception on."""
    if error:
        raise OSError(str(error))


@contextmanager
def confirmed(channel: Any, properties: Mapping[str, Any], seconds: float) -> Iterator[None]:
    """Have a publish in this block raise unless the broker takes it within ``seconds``.

    The message goes to one queue, but names the exchange and the routing key of the received
    message that has these ``properties``. They have led to that queue before.
    """
    info = properties.get("delivery_info") or {}
    route = {name: info[name] for name in ("exchange", "routing_key") if name in info}

    def put_with_route(put: Any, queue: str, message: Any, *args: Any, **kwargs: Any) -> None:
        message["properties"]["delivery_info"].update(route)
        message["properties"].pop("DelaySeconds", None)  # PGMQ has served that delay already
        put(queue, message, *args, **kwargs)

    def publish_and_wait(publish: Any, *args: Any, **kwargs: Any) -> None:
        publish(*args, **kwargs).result(seconds)

    def roll_back_and_raise(rollback: Any) -> None:
        rollback()
        raise  # the error of the commit, which kombu is handling

    kind = channel.connection.client.transport.driver_type
    with ExitStack() as stack:
        stack.enter_context(wrapped(channel, PUT, put_with_route))
        if kind == "gcpubsub":
            stack.enter_context(wrapped(channel.publisher, "publish", publish_and_wait))
        elif kind == "sql":
            stack.enter_context(wrapped(channel.session, "rollback", roll_back_and_raise))
        elif kind == "filesystem":
            stack.enter_context(_written_aside(channel))
        yield


@contextmanager
def _written_aside(channel: Any) -> Iterator[None]:
    """Write messages into a new folder, and then move them to the one that this worker reads."""
    usual = channel.data_folder_out
    with TemporaryDirectory(dir=channel.data_folder_in) as aside:
        channel.data_folder_out = aside
        try:
            yield
        finally:
            channel.data_folder_out = usual
        for file in Path(aside).iterdir():
            file.rename(Path(channel.data_folder_in, file.name))
