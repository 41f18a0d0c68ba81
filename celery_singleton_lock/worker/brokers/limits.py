"""Keeps a worker within the limits of its RabbitMQ, which no client can ask for.

RabbitMQ closes the channel or the connection of a worker that exceeds one. Celery's own worker then
ends, or connects again and does the same. This one learns the limit from the error, connects
again, and stays below it for as long as it runs. That does not help if Celery alone exceeds a
limit, with too many queues or too high a prefetch count.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import wraps
from typing import Any
from weakref import WeakKeyDictionary

from amqp.exceptions import ConsumerCancelled

from ...celery_glue.internals import consumer_tags
from ...celery_glue.state import StateKey
from ...messages.broker import server_version
from ...text.loggers import get_logger

logger = get_logger(__name__)

#: RabbitMQ's default ``consumer_timeout``, in seconds. Since 4.3, only quorum queues have one.
DEFAULT = 1800.0
#: The shortest one that a worker believes.
SHORTEST = 1.0
#: The argument with which a queue, or since RabbitMQ 4.3 a consumer, has a timeout of its own.
TIMEOUT_ARGUMENT = "x-consumer-timeout"
#: Is in the name of each queue that is a backlog. If somebody deletes one just as this worker
#: begins to consume it, RabbitMQ closes that channel too.
BACKLOG = ".singleton-backlog"

#: The texts of the error for a timeout, one for each way in which RabbitMQ counts.
_TIMED_OUT = re.compile(
    "acknowledgement.{0,255} timed out|timed out waiting for .{0,255}acknowledgement"
)
#: A long name in that text may cut this off. RabbitMQ 4.3 always says -1.
_MILLISECONDS = re.compile(r"used: (\d+) ms")
_CONSUMERS = re.compile(r"maximum \((\d+)\) of consumers per channel")
_CHANNELS = re.compile("number of channels opened")
#: This one is CloudAMQP's own.
_UNACKNOWLEDGED = re.compile(r"Too many unacked messages \(max (\d+)\)")


@dataclass
class BrokerLimits:
    """What a worker knows of the limits of its RabbitMQ."""

    #: The ``consumer_timeout`` in seconds, once the worker has exceeded it.
    ack_timeout: float | None = None
    #: Each message that is in this process → when it came, by the monotonic clock.
    arrivals: WeakKeyDictionary[Any, float] = field(default_factory=WeakKeyDictionary)
    #: Until an error names another number, the default of Amazon MQ.
    consumers_per_channel: int = 10
    #: How many channels it has opened for backlogs, and how many it may if that was too many.
    open_channels: int = 0
    channels: int | None = None
    #: Whether a queue without ``x-queue-type`` has turned out to be a classic one.
    is_classic_by_default: bool = False


#: Of a consumer.
BROKER_LIMITS = StateKey(BrokerLimits)


def declared_ack_timeout(queue: Any) -> int:
    """The consumer timeout in ms that the app has given to one of its queues; 0 if none."""
    arguments = {**(queue.queue_arguments or {}), **(queue.consumer_arguments or {})}
    timeout = arguments.get(TIMEOUT_ARGUMENT)
    return timeout if isinstance(timeout, int) else 0


def known_ack_timeout(consumer: Any, queue_name: str) -> float:
    """Seconds for which a message from this queue may stay unacknowledged, as far as is known."""
    queue = consumer.app.amqp.queues.get(queue_name)
    declared = 0.0 if queue is None else declared_ack_timeout(queue) / 1000
    return min(BROKER_LIMITS.get(consumer).ack_timeout or DEFAULT, declared or DEFAULT)


def learn_from_errors(consumer: Any) -> None:
    """Have Celery's consumer connect again after it has exceeded a limit, and keep to that."""
    if not hasattr(consumer.loop, "singleton_own"):  # not wrapped yet
        consumer.loop = _learning(consumer, consumer.loop)


def _learning(consumer: Any, loop: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(loop)
    def loop_and_learn(*args: Any) -> Any:
        try:
            return loop(*args)
        except ConsumerCancelled as error:
            for queue, tag in consumer_tags(consumer.task_consumer).items():
                if tag == error.reply_text:
                    note_cancel(consumer, queue)
            raise
        except consumer.connection_errors as error:
            _learn(consumer, str(error))
            raise
        except consumer.channel_errors as error:
            if not (_learn(consumer, str(error)) or BACKLOG in str(error)):
                raise
            raise ConnectionResetError(str(error)) from error  # Celery connects again after these

    loop_and_learn.singleton_own = loop  # type: ignore[attr-defined]
    return loop_and_learn


def _learn(consumer: Any, error: str) -> bool:
    """Keep to the limit that this error is about. False if it is about something else."""
    limits = BROKER_LIMITS.get(consumer)
    conf = consumer.app.conf
    if _TIMED_OUT.search(error):
        named = _MILLISECONDS.search(error)
        _note_timeout(consumer, int(named[1]) / 1000 if named else _longest_unacked(consumer))
    elif found := _CONSUMERS.search(error):
        limits.consumers_per_channel = int(found[1])
        _log("limit for consumers", f"fetches from at most {found[1]} backlogs on a channel")
    elif _CHANNELS.search(error):  # all clients share them, so the number in it says little
        limits.channels = max(1, limits.open_channels // 2)
        _log("limit for channels", f"opens at most {limits.channels} channels for backlogs")
    elif found := _UNACKNOWLEDGED.search(error):
        # Leave a margin, because this setting does not count the messages that are being moved. If
        # that is not enough, the next error makes it wider.
        most = min(int(found[1]), conf.get("worker_eta_task_limit") or int(found[1]))
        prefetched = consumer.initial_prefetch_count
        most = prefetched + max(4, (most - prefetched) * 4 // 5)
        conf.worker_eta_task_limit = most
        _log("limit for unacknowledged messages", f"runs with worker_eta_task_limit = {most}")
    elif f"invalid arg '{TIMEOUT_ARGUMENT}'" in error:
        limits.is_classic_by_default = True  # since 4.3, such queues have no timeout anyway
    else:
        return False
    return True


def note_cancel(consumer: Any, queue_name: str) -> bool:
    """RabbitMQ has cancelled a consumer of this queue. Returns whether that was for a timeout.

    Since 4.3, it reports a timeout in the same way as a queue that is gone.
    """
    if server_version(consumer.connection) < (4, 3):
        return False
    seconds = _longest_unacked(consumer)
    try:
        with consumer.connection.clone() as connection:
            connection.ensure_connection(max_retries=0)
            connection.default_channel.queue_declare(queue_name, passive=True)
    except Exception as error:  # noqa: BLE001 -- the queue is gone, or the whole broker
        logger.debug("Could not check whether queue %s still exists: %r", queue_name, error)
        return False
    _note_timeout(consumer, seconds)
    return True


def _longest_unacked(consumer: Any) -> float:
    """Seconds since the oldest unacknowledged message came, which is the first to time out."""
    arrivals = BROKER_LIMITS.get(consumer).arrivals
    now = time.monotonic()
    ages = (
        now - came_at for message, came_at in list(arrivals.items()) if not message.acknowledged
    )
    return max(ages, default=DEFAULT)


def _note_timeout(consumer: Any, seconds: float) -> None:
    limits = BROKER_LIMITS.get(consumer)
    assumed = limits.ack_timeout or DEFAULT
    if SHORTEST <= seconds < 0.9 * assumed:
        limits.ack_timeout = seconds
        _log("consumer timeout", f"assumes that this is {seconds:.0f} s")


def _log(limit: str, change: str) -> None:
    logger.warning(
        "This worker has exceeded RabbitMQ's %s, and connects again. Until it is restarted, it %s",
        limit,
        change,
    )
