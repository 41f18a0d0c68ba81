"""Redelivers runs within the worker's main process if they cannot be requeued.

The main process receives the message once more, as if the broker had delivered it again, with the
headers that the run's next message would have had. So Celery delays the run until its eta,
:mod:`.waiting.parking` parks it until its lock is free, and a revoke finds it. The run does not
fill a slot meanwhile, so the worker can continue to empty a queue that is full.

After a lost connection, the broker delivers each message again that was not acknowledged. A message
that was acknowledged early exists only here. So this module retains it over a lost connection, and
requeues it when the worker stops.
"""

from __future__ import annotations

from typing import Any

from billiard.einfo import ExceptionInfo
from billiard.exceptions import WorkerLostError
from celery import bootsteps

from ..app.locks import AppLocks
from ..celery_glue.state import StateKey
from ..messages.reprs import arguments_for_log
from ..messages.requeueing import RequeueError, log_lost_run, send
from ..options.lock_options import is_enabled
from .base_request import BaseRequest
from .waiting.parking import MOST_PARKED
from .waiting.step import ParkingStep


class LocalRedelivery:
    """The runs that a worker's main process redelivers itself, over all its broker connections.

    Args:
        consumer: Celery's consumer.
    """

    def __init__(self, consumer: Any) -> None:
        self._consumer = consumer
        #: Messages that are to be received once more.
        self._messages: list[Any] = []
        #: ``id()`` of each message that exists only here → the last request that was made of it.
        self._without_broker_copy: dict[int, Any] = {}

    def accept(self, request: BaseRequest, new_headers: dict[str, Any]) -> None:
        """Accept a run that did not get its lock: this worker receives its message once more.

        Args:
            request: The run's request.
            new_headers: The headers that would have changed in the run's next message.
        """
        message = request.message
        if not request.acknowledged and not is_connected(message, self._consumer):
            return  # it came over a lost connection, so the broker delivers it again
        headers = _message_headers(message)
        headers.update(new_headers)
        # The broker does not redeliver it this time. A header says whether it has done so before.
        message.delivery_info["redelivered"] = False
        if not request.delivery.message_id:  # the copies of a message are known by their common id
            message.properties["message_id"] = request.delivery.owner_token
        if request.acknowledged:
            self._without_broker_copy[id(message)] = request
        self._messages.append(message)
        self._consumer.call_soon(self._receive)

    def _receive(self) -> None:
        """Pass accepted messages to Celery's consumer, as if the broker had redelivered them."""
        messages, self._messages = self._messages, []
        if AppLocks.of(self._consumer.app).is_stopping():
            return
        for message in messages:
            # A message that exists only here counts as acknowledged, but its run has yet to start.
            # After a lost connection, a thread of the pool may have started the run meanwhile. Then
            # the message is acknowledged, and is not redelivered.
            if id(message) in self._without_broker_copy or not message.acknowledged:
                self._consumer.task_consumer.on_message(message)

    def has_no_broker_copy(self, request: BaseRequest) -> bool:
        """Whether a new request's message was acknowledged before, and so exists only here.

        If so, this also records the request as the newest one of its message.
        """
        if id(request.message) not in self._without_broker_copy:
            return False
        # close() requeues the newest request.
        self._without_broker_copy[id(request.message)] = request
        return True

    def forget(self, request: BaseRequest) -> None:
        """Forget a run, because its body has begun, or never will."""
        self._without_broker_copy.pop(id(request.message), None)

    @property
    def has_room(self) -> bool:
        """Whether another run can be accepted. If not, it waits in its slot."""
        return len(self._without_broker_copy) < MOST_PARKED

    def connect(self) -> None:
        """Receive all accepted runs once more over a new connection.

        When a connection is lost, Celery forgets the runs whose body has not begun.
        """
        self._messages = [request.message for request in list(self._without_broker_copy.values())]
        if self._messages:
            self._consumer.call_soon(self._receive)

    def close(self) -> None:
        """Requeue all accepted runs, because the worker and its pool have stopped."""
        # These include runs that the pool had not started yet.
        left, self._without_broker_copy = self._without_broker_copy, {}
        tried: set[str] = set()
        for request in left.values():
            delivery = request.delivery._replace(headers=_message_headers(request.message))
            try:
                # Change no headers. Try each queue once, even if it has just refused a message.
                send(self._consumer.app, delivery, {}, is_last=delivery.queue not in tried)
            except RequeueError as error:
                arguments = arguments_for_log(request.request_dict, request.args, request.kwargs)
                log_lost_run(request.name, request.id, arguments)
                _end(request, delivery.is_alone, error)
            tried.add(delivery.queue)


#: Of a consumer.
_REDELIVERY = StateKey[LocalRedelivery | None](lambda: None)


def _message_headers(message: Any) -> dict[str, Any]:
    """The dict with a message's headers, to change in place. In protocol 1, that is its body."""
    headers: dict[str, Any] = message.headers if "task" in message.headers else message.payload
    return headers


def _end(request: BaseRequest, is_alone: bool, error: RequeueError) -> None:
    """Report a lost run as failed, so that its callers get an answer.

    If other queues got the message too (not ``is_alone``), report it as revoked instead.
    """
    if not is_alone:  # another queue's copy with the same task id may have succeeded
        request._announce_revoked(str(error), False, None, False)  # neither terminated nor expired
        return
    try:
        raise WorkerLostError(f"The worker stopped and could not requeue the task: {error}")
    except WorkerLostError:
        request.on_failure(ExceptionInfo())


class LocalRedeliveryStep(bootsteps.StartStopStep):
    """Gives Celery's consumer a :class:`LocalRedelivery`."""

    requires = (ParkingStep,)

    def include_if(self, consumer: Any) -> bool:
        """Leave this step out if ``singleton_enabled`` is False."""
        return is_enabled(consumer.app)

    def start(self, consumer: Any) -> None:
        """At each connection, redeliver the runs that could not be requeued."""
        redelivery = get_redelivery(consumer)
        if redelivery is None:
            redelivery = LocalRedelivery(consumer)
            _REDELIVERY.set(consumer, redelivery)
        redelivery.connect()

    def shutdown(self, consumer: Any) -> None:
        """Requeue the accepted runs. By now no more messages come, and all bodies have ended."""
        redelivery = get_redelivery(consumer)
        if redelivery:
            redelivery.close()


def is_connected(message: Any, consumer: Any) -> bool:
    """Whether a message came over the connection that this consumer has now."""
    connection = getattr(consumer, "connection", None)
    if not (connection and connection.connected):
        return False
    # Not by the channel: on RabbitMQ, backlogs have another one.
    return message.channel.connection is consumer.task_consumer.channel.connection


def get_redelivery(consumer: Any) -> LocalRedelivery | None:
    """The :class:`LocalRedelivery` of this consumer; ``None`` if it has none."""
    return _REDELIVERY.get(consumer) if consumer else None
