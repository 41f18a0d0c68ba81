"""Hands waiting runs back to an untested broker by publishing them again.

A worker gives up a message by rejecting it, or by closing its channel. kombu then has to return it
to its queue, and on some transports that loses or doubles it. On Kafka, acknowledging any later
message has committed it too. On Pub/Sub, kombu publishes a copy and leaves the original as well.
Elsewhere it sends the message through its first exchange, to all queues that are bound there.

None of this helps a worker that is killed. SQLAlchemy, MongoDB, Azure Storage Queues and the
filesystem remove a message when it is received. Pub/Sub, Azure Service Bus and PGMQ deliver it
again, but without saying so, and ``on_conflict`` may then skip it as a new call.
"""

from __future__ import annotations

from concurrent.futures import wait
from dataclasses import replace
from typing import Any
from weakref import WeakValueDictionary

from celery import bootsteps
from celery.worker import strategy
from kombu.transport import virtual

from ..app.events import log_fields
from ..celery_glue.internals import open_pulls
from ..messages.delivery import Delivery, new_message_id, note_queue
from ..messages.headers import HEADER, Waiting
from ..messages.other_brokers import is_untested
from ..messages.reprs import arguments_for_log
from ..messages.requeueing import RequeueError, send
from ..messages.routing import source_queue
from ..options.lock_options import is_enabled
from ..text.escaping import task_id_str
from ..text.loggers import get_logger
from .waiting.step import ParkingStep

logger = get_logger(__name__)

#: Seconds for which a stopping worker waits for Pub/Sub to answer its last request for messages.
#: kombu gives that 10 s.
LONGEST_PULL = 12.0


class HandBack:
    """Takes over the requeueing of singleton messages from the channel of Celery's consumer."""

    def __init__(self, consumer: Any) -> None:
        self._consumer = consumer
        self._channel = consumer.task_consumer.channel
        #: Delivery tag → message. kombu refers to each one until it is acknowledged.
        self._messages: WeakValueDictionary[Any, Any] = WeakValueDictionary()
        #: Queues that have refused their last message. Each try may take seconds.
        self._refusing: set[str] = set()
        qos = self._channel.qos
        self._kombu_append = qos.append
        qos.append = self._append
        self._kombu_reject = self._channel.basic_reject
        # Azure Service Bus and PGMQ redeliver by themselves, and count how often they do.
        if qos.restore_at_shutdown:
            self._channel.basic_reject = self._reject

    def _append(self, message: Any, delivery_tag: Any) -> None:
        self._messages[delivery_tag] = message
        # Azure Service Bus redelivers a message after so many seconds, and dead-letters it in the
        # end. So a run that waits for longer has to be published again in time.
        if seconds := getattr(self._channel, "peek_lock_seconds", 0):
            queue = source_queue(self._consumer, message.delivery_info)
            note_queue(message, queue, visibility_timeout=seconds)
        self._kombu_append(message, delivery_tag)

    def _reject(self, delivery_tag: Any, requeue: bool = False) -> None:
        message = self._messages.get(delivery_tag)
        if requeue and self._takes_lock(message) and self._publish(message):
            self._channel.basic_ack(delivery_tag)
        else:
            self._kombu_reject(delivery_tag, requeue=requeue)

    def requeue_all(self) -> None:
        """Hand back the runs that have not started, such as those that wait for their eta."""
        for message in list(self._messages.values()):
            if not message.acknowledged and self._takes_lock(message):
                try:
                    message.requeue()
                except Exception as error:  # noqa: BLE001 -- at worst, the broker has it twice
                    logger.debug("Could not hand a message back to the broker: %s", error)

    def _takes_lock(self, message: Any) -> bool:
        """Whether a message is a call of a singleton task."""
        try:
            name = message.headers.get("task") or message.payload["task"]
            return bool(getattr(self._consumer.app.tasks.get(name), "_singleton_options", None))
        except Exception as error:  # noqa: BLE001 -- no message may end the worker
            logger.debug("Could not read which task a message is for: %s", type(error).__name__)
            return False

    def _publish(self, message: Any) -> bool:
        """Publish a message again. If its queue does not take it, log the run and return False."""
        body = message.body
        headers = message.headers
        parts = message.payload
        if isinstance(parts, dict):  # protocol 1
            parts, headers, *_ = strategy.hybrid_to_proto2(message, parts)
            body = parts
        sent = body, message.content_type, message.content_encoding, headers
        delivery = Delivery.from_message(self._consumer, message, new_message_id(), None, sent=sent)
        # As on the supported brokers, no policy skips a run that was handed back.
        waiting = replace(Waiting.from_headers(headers), is_redelivered=True)
        waiting = waiting.with_original(headers, message.delivery_info)
        tries_anyway = delivery.queue not in self._refusing
        try:
            send(self._consumer.app, delivery, {HEADER: waiting.as_header()}, tries_anyway)
        except RequeueError as error:
            self._refusing.add(delivery.queue)
            logger.error(
                "Task %s[%s] may be lost: it could not be requeued (%s), and this broker may not "
                "redeliver it. If it does not run, send it again with args=%s kwargs=%s",
                headers["task"],
                headers["id"],
                error,
                *arguments_for_log(headers, *parts[:2]),
                extra=log_fields(headers["task"], task_id_str(headers["id"])),
            )
            return False
        self._refusing.discard(delivery.queue)
        return True


class HandBackStep(bootsteps.StartStopStep):
    """Gives Celery's consumer a :class:`HandBack` with each connection to an untested broker."""

    requires = (ParkingStep,)  # so this step stops before the parked runs are handed back

    _hand_back: HandBack | None = None

    def include_if(self, consumer: Any) -> bool:
        """Leave this step out on a supported broker, and if ``singleton_enabled`` is False."""
        return is_enabled(consumer.app) and is_untested(consumer.conninfo)

    def start(self, consumer: Any) -> None:
        """Take over the new channel. Only that of Qpid is not a virtual one."""
        channel = consumer.task_consumer.channel
        if isinstance(channel, virtual.Channel):
            self._hand_back = HandBack(consumer)

    def stop(self, consumer: Any) -> None:
        """Wait for Pub/Sub's last answer, which would take the runs that are requeued now."""
        if self._hand_back and consumer.blueprint.state != bootsteps.RUN and consumer.connection:
            wait(open_pulls(consumer.connection.transport), LONGEST_PULL)

    def shutdown(self, consumer: Any) -> None:
        """Hand back what is left. By now no more messages come, and all bodies have ended."""
        if self._hand_back and consumer.connection and consumer.connection.connected:
            consumer.perform_pending_operations()  # the last acknowledgements, before Celery 5.5
            self._hand_back.requeue_all()
