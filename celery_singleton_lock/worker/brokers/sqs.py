"""All that a worker does differently if its broker is Amazon SQS.

- **The visibility timeout belongs to the queue**, and is only 30 s by default. So the worker asks
  the queue for it, and a thread extends it for each message whose run waits or runs here. Otherwise
  SQS would deliver copies, and its redrive policy would move the message to the dead-letter queue.
- **Each delivery counts against the redrive policy**, also the one after a deploy. So a redelivered
  run that has to wait is sent anew, which resets that count.
- **In a FIFO queue, a message that is in a worker holds up its message group.** So a run that has
  to wait is sent anew, in a group of its own.

SQS has no backlogs: each would be a real queue, which few workers are allowed to create.

After a warm shutdown, waiting runs return when the worker's last long poll has ended, by default
after 13 s. With a ``maxReceiveCount`` of 1, the worker waits for that, and sends them anew.
"""

from __future__ import annotations

import base64
import json
import threading
import time
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

from celery.concurrency import solo
from celery.worker import state

from ...celery_glue.internals import sqs_queue_url
from ...celery_glue.state import StateKey
from ...errors import StoreError
from ...locking.stores.refusals import Refusals
from ...messages.delivery import note_queue, noted_fields
from ...messages.headers import HEADER, NEVER
from ...messages.requeueing import RequeueError
from ...text.loggers import get_logger
from ...thread_safety.forks import without_forks
from ...thread_safety.mutexes import new_mutex
from ..base_request import BaseRequest
from .base import Backlog, Broker, Call
from .prefetch import pool_size

logger = get_logger(__name__)

#: Seconds; the visibility timeout of a queue that was created without one.
DEFAULT_TIMEOUT = 30
#: Seconds after a delivery beyond which SQS does not extend a visibility timeout.
LONGEST_IN_FLIGHT = 12 * 3600
#: How many messages SQS extends in one request.
BATCH = 10
#: An extension lasts one second for so many messages in the worker, if that is longer than the
#: queue's timeout. So a worker sends about nine requests per second, however many runs wait.
MESSAGES_PER_SECOND = 30
#: Seconds that a long poll may outlast its ``wait_time_seconds``, because it reached SQS late.
POLL_MARGIN = 3
#: A redrive policy has to allow so many deliveries: one to a worker that stops or is killed, one
#: to the next, and one in between to the last poll of another worker that stops, as in a deploy.
FEWEST_RECEIVES = 3
#: How the name of a message group begins that has only one message.
OWN_GROUP = "singleton-"
#: Properties that apply to one publish, so a requeued message must not have them. A FIFO queue
#: accepts a message whose deduplication id it has seen in the last five minutes, and never delivers
#: it. A delay has been served already.
_OF_ONE_PUBLISH = ("MessageDeduplicationId", "DelaySeconds", "delay_seconds", "delivery_info")

#: Of a consumer: the warnings that were logged.
_WARNINGS = StateKey[set[str]](set)


class Attributes(NamedTuple):
    """What SQS says of a queue. ``max_receives`` is 0 if it has no redrive policy."""

    visibility_timeout: int
    max_receives: int = 0


@dataclass
class _InFlight:
    """A message that is in this worker. Times are by the monotonic clock."""

    message: Any
    queue: str
    attributes: Attributes
    received_at: float
    #: When SQS delivers it again, and when to extend that next.
    expires_at: float
    extend_at: float
    #: Reasons to send it anew. Each is acted on once, because the queue may refuse that.
    blocks_group: bool
    is_near_limit: bool
    request: BaseRequest | None = None


class SQS(Broker):
    """Amazon SQS, with standard and FIFO queues."""

    def __init__(self, app: Any, connection: Any) -> None:
        super().__init__(app, connection)
        self._channel = connection.default_channel
        #: For each queue whose attributes could not be read, a sentence that says so.
        self.unread: list[str] = []
        self._attributes: dict[str, Attributes] = {}
        #: ``id()`` of a message → its entry.
        self._in_flight: dict[int, _InFlight] = {}
        #: Keeps the thread from extending a message after it was handed back.
        self._mutex = new_mutex()
        self._is_stopping = False
        self._refusals = Refusals(
            "SQS may deliver messages twice, and waiting tasks are requeued before their "
            "visibility timeout ends",
            "Grant the worker the permission sqs:ChangeMessageVisibility",
        )

    @staticmethod
    def fits(connection: Any) -> bool:
        """Whether the broker is SQS."""
        return bool(connection.transport.driver_type == "sqs")

    # --- what the queues are like ---

    def concerns(self, queues: Collection[str]) -> Iterator[str]:
        """Warnings about how these queues are set up in the broker, one line each."""
        for queue in queues:
            if 0 < (most := self._queue_attributes(queue).max_receives) < FEWEST_RECEIVES:
                yield (
                    f"The redrive policy of queue {queue} has a maxReceiveCount of {most}. If "
                    "workers stop or are killed, tasks that are waiting for a lock can end up in "
                    f"the dead-letter queue. Set maxReceiveCount to {FEWEST_RECEIVES} or more"
                )

    def _queue_attributes(self, queue: str) -> Attributes:
        """Ask SQS, once. The option ``visibility_timeout`` is for queues that kombu creates."""
        if queue not in self._attributes:
            told = self._channel.transport_options.get("visibility_timeout")
            found = {"VisibilityTimeout": told or DEFAULT_TIMEOUT}
            if url := sqs_queue_url(self._channel, queue):
                names = ["VisibilityTimeout", "RedrivePolicy"]
                try:
                    ask = self._boto_client(queue).get_queue_attributes
                    found.update(ask(QueueUrl=url, AttributeNames=names)["Attributes"])
                except Exception as error:  # noqa: BLE001 -- whatever boto3 raises
                    line = (
                        "Could not read the attributes of queue %s, so its visibility timeout is "
                        "assumed to be %s s: %s. Grant the worker the permission "
                        "sqs:GetQueueAttributes"
                    )
                    log_args = queue, found["VisibilityTimeout"], error
                    logger.warning(line, *log_args)
                    self.unread.append(line % log_args)
            policy = json.loads(str(found.get("RedrivePolicy") or "{}"))
            timeout = max(1, int(float(found["VisibilityTimeout"])))
            self._attributes[queue] = Attributes(timeout, int(policy.get("maxReceiveCount", 0)))
        return self._attributes[queue]

    def _boto_client(self, queue: str) -> Any:
        """boto3's client. Each of the ``predefined_queues`` may have its own credentials."""
        return self._channel.sqs(queue=self._channel.canonical_queue_name(queue))

    # --- a message comes ---

    def start(self, consumer: Any) -> None:
        super().start(consumer)
        for line in self.concerns([queue.name for queue in consumer.task_consumer.queues]):
            self._warn_once(line)
        if isinstance(consumer.pool, solo.TaskPool) or consumer.pool.is_green:
            self._receive_only_for_free_slots()
        # Not Celery's timer, which stands still in a warm shutdown, and while a solo pool is busy.
        threading.Thread(target=self._run, name="singleton-sqs", daemon=True).start()

    def _receive_only_for_free_slots(self) -> None:
        """For pools whose worker stops reading while they are full.

        kombu receives up to ten messages at once, and passes them on one by one. Nothing would
        extend the timeout of those that it still has when the worker stops reading.
        """
        qos = self._channel.qos
        allowed = qos.can_consume_max_estimate

        def estimate() -> int:
            free = pool_size(self._consumer) - len(state.reserved_requests)
            most = allowed()
            return free if most is None else min(free, most)  # kombu asks for one at least

        qos.can_consume_max_estimate = estimate

    def _warn_once(self, line: str) -> None:
        warned = _WARNINGS.get(self._consumer)
        if line not in warned:
            warned.add(line)
            logger.warning(line)

    def on_message(self, message: Any) -> Call | None:
        info = message.delivery_info
        queue = self._source_queue(message)
        if queue is None or noted_fields(message):  # the worker has redelivered it itself
            return None
        count = (info["sqs_message"].get("Attributes") or {}).get("ApproximateReceiveCount")
        if count is None:  # with kombu 5.4, and with 5.5 on gevent
            self._warn_once(
                "SQS messages arrive without their receive count, so a redelivered task may be "
                "skipped or end up in the dead-letter queue. Upgrade kombu"
            )
        is_redelivered = info.setdefault("redelivered", int(count or 1) > 1)
        # The delivery tag would not do as an id, because each delivery has another one.
        message.properties.setdefault("message_id", info["sqs_message"]["MessageId"])
        attributes = self._queue_attributes(queue.name)
        timeout, max_receives = attributes
        note_queue(
            message,
            queue,
            limit=max_receives - 1 if max_receives else None,
            visibility_timeout=timeout,
            properties=_next_properties(message, queue.name),
        )
        group = str(message.properties.get("MessageGroupId"))
        now = time.monotonic()
        blocks_group = _is_fifo(queue.name) and not group.startswith(OWN_GROUP)
        is_near_limit = bool(is_redelivered and max_receives)
        times = now, now + timeout, now + timeout / 3
        entry = _InFlight(message, queue.name, attributes, *times, blocks_group, is_near_limit)
        self._in_flight[id(message)] = entry
        if not (blocks_group and self._has_to_see_newer_calls(message)):
            return None
        call = Call(message, Backlog(queue.name, ""), NEVER, is_due=False)
        return call.as_redelivered() if is_redelivered else call

    def _source_queue(self, message: Any) -> Any:
        """The queue that a message came from. Its routing key may name another one, or none."""
        url = message.delivery_info.get("sqs_queue")
        queues = self._consumer.task_consumer.queues
        return next(
            (q for q in queues if url and sqs_queue_url(self._channel, q.name) == url), None
        )

    def _has_to_see_newer_calls(self, message: Any) -> bool:
        """Whether a newer call is to replace this one, and could not come while it is here."""
        headers = message.headers
        task = self._app.tasks.get(headers.get("task"))  # protocol 1 is not debounced
        options = getattr(task, "_singleton_options", None)
        if options is None or HEADER in headers:  # it has been requeued already
            return False
        is_debounced = options.policy.needs_delayed_calls and headers.get("eta")
        can_be_interrupted = options.policy.interrupts and task.acks_late
        return bool(is_debounced or can_be_interrupted)

    def on_request(self, request: BaseRequest) -> None:
        if entry := self._in_flight.get(id(request.message)):
            entry.request = request

    def may_park(self, message: Any) -> bool:
        entry = self._in_flight.get(id(message))
        if entry is None or not entry.blocks_group or entry.is_near_limit:
            return True
        entry.blocks_group = False
        return False

    def is_near_limit(self, message: Any) -> bool:
        entry = self._in_flight.get(id(message))
        if entry is None or not entry.is_near_limit:
            return False
        entry.is_near_limit = False
        return True

    # --- it stays ---

    def renew(self, message: Any) -> bool:
        """Whether the thread has extended the timeout. If it could not, the run is sent anew."""
        entry = self._in_flight.get(id(message))
        left = entry.expires_at - time.monotonic() if entry else 0.0
        return entry is not None and left > entry.attributes.visibility_timeout / 2

    def _run(self) -> None:
        """The thread's loop. When kombu closes the channel, it returns all messages to SQS."""
        while not self._channel.closed:
            timeouts = [
                attributes.visibility_timeout for attributes in list(self._attributes.values())
            ]
            time.sleep(min([12, *timeouts]) / 12)
            for queue, entries in self._to_extend().items():
                entries.sort(key=lambda entry: entry.extend_at)
                for first in range(0, len(entries), BATCH):
                    if entries[first].extend_at <= time.monotonic():  # the others just fill it up
                        with self._mutex:
                            self._extend(queue, entries[first : first + BATCH])

    def _to_extend(self) -> dict[str, list[_InFlight]]:
        """Queue → the messages whose runs still wait or run here. Forgets those that have left."""
        found = defaultdict(list)
        now = time.monotonic()
        for key, entry in self._in_flight.copy().items():
            request = entry.request
            if entry.message.acknowledged:
                self._in_flight.pop(key, None)
            elif request is None or request.has_left_pool:
                # Celery leaves a failed run's message to SQS if it is not to acknowledge failures.
                if entry.expires_at < now:
                    self._in_flight.pop(key, None)
            elif request.is_in_pool or not self._is_stopping:
                found[entry.queue].append(entry)
        return found

    def _extend(self, queue: str, entries: list[_InFlight]) -> None:
        """Keep SQS from delivering up to ten messages of a queue again, for one more timeout."""
        timeout = entries[0].attributes.visibility_timeout
        now = time.monotonic()
        seconds = max(timeout, len(self._in_flight) // MESSAGES_PER_SECOND)
        lasts = {}
        for entry in entries:
            entry.extend_at = now + timeout / 6  # another try, if this one fails
            left = int(entry.received_at + LONGEST_IN_FLIGHT - 60 - now)
            if left > 0 and id(entry.message) in self._in_flight and not entry.message.acknowledged:
                lasts[entry.message.delivery_tag] = min(seconds, left)
        extended = self._hide(queue, lasts)
        for entry in entries:
            if (handle := entry.message.delivery_tag) in extended:
                entry.expires_at = now + lasts[handle]
                entry.extend_at = now + max(timeout, lasts[handle]) / 3

    def _hide(self, queue: str, seconds: Mapping[str, int]) -> list[str]:
        """Set the visibility timeouts of up to ten messages, given by their receipt handles.

        Returns:
            The handles that SQS has accepted. It refuses those of messages that were deleted
            meanwhile, or delivered to another worker.
        """
        handles = list(seconds)
        if not handles or self._channel.closed:
            return []
        batch = [
            {"Id": str(index), "ReceiptHandle": handle, "VisibilityTimeout": seconds[handle]}
            for index, handle in enumerate(handles)
        ]
        try:
            with without_forks():
                change = self._boto_client(queue).change_message_visibility_batch
                answer = change(QueueUrl=sqs_queue_url(self._channel, queue), Entries=batch)
        except Exception as error:  # noqa: BLE001 -- whatever boto3 raises
            text = f"Could not change the visibility timeout of messages from {queue}: {error}"
            is_refused = bool(getattr(error, "response", None))  # then SQS has answered
            self._refusals.log(StoreError(text, is_refused=is_refused), queue)
            return []
        self._refusals.note_success(queue)
        return [handles[int(entry["Id"])] for entry in answer.get("Successful", ())]

    # --- the worker stops ---

    def stop_consuming(self) -> None:
        self._is_stopping = True
        super().stop_consuming()

    def hand_back(self, calls: Sequence[Call]) -> None:
        """Have SQS deliver the calls again, once this worker's last long poll has ended.

        Nothing reads that poll any more. What it received would use up a delivery, and come again
        only after a whole visibility timeout.
        """
        seconds = int(self._channel.wait_time_seconds) + POLL_MARGIN
        handles = defaultdict(list)
        at_limit = []
        for call in calls:
            if self._queue_attributes(call.backlog.queue).max_receives == 1:
                at_limit.append(call)
                continue
            handles[call.backlog.queue].append(call.message.delivery_tag)
            self._channel.qos.ack(call.message.delivery_tag)  # or kombu would return it once more
            with self._mutex:
                self._in_flight.pop(id(call.message), None)
        for queue, receipts in handles.items():
            for first in range(0, len(receipts), BATCH):
                self._hide(queue, dict.fromkeys(receipts[first : first + BATCH], seconds))
        if at_limit:  # SQS would dead-letter these, so they are sent anew
            time.sleep(seconds)  # a FIFO queue cannot delay a single message
            with suppress(RequeueError):  # it was logged
                for call in at_limit:
                    self.send_back([call])
                    self.settle([call])


def check_queues(app: Any, queues: Collection[str], seconds: float) -> tuple[list[str], list[str]]:
    """What a starting worker would warn of, and what could not be checked. Empty for other brokers.

    SQS has ``seconds`` for each answer. By default, boto3 would keep trying for minutes.
    """
    try:
        with app.connection_for_read() as connection:
            if not SQS.fits(connection):
                return [], []
            options = connection.transport_options
            once = {"total_max_attempts": 1}
            hurry = {"connect_timeout": seconds, "read_timeout": seconds, "retries": once}
            options["client-config"] = {**options.get("client-config", {}), **hurry}
            broker = SQS(app, connection.ensure_connection(max_retries=0))
            return list(broker.concerns(queues)), broker.unread
    except Exception as error:  # noqa: BLE001 -- whatever boto3 raises
        return [], [
            f"Not checked: the redrive policies of the queues. The request to SQS failed: {error}"
        ]


def _is_fifo(queue: str) -> bool:
    return queue.endswith(".fifo")


def _next_properties(message: Any, queue: str) -> dict[str, Any]:
    """The properties with which a message is sent, if its run is requeued."""
    received = message.delivery_info["sqs_message"]
    properties = {n: v for n, v in message.properties.items() if n not in _OF_ONE_PUBLISH}
    if _is_fifo(queue):
        properties["MessageGroupId"] = OWN_GROUP + received["MessageId"]
    # kombu takes these out of the message, and has those that fetch_message_attributes names.
    if attributes := received.get("MessageAttributes"):
        properties["message_attributes"] = {
            n: _as_sent(attribute) for n, attribute in attributes.items()
        }
    return properties


def _as_sent(attribute: Mapping[str, Any]) -> dict[str, Any]:
    """A received message attribute, as boto3 takes it. kombu's event loop leaves bytes encoded."""
    kind = attribute["DataType"]
    value = attribute.get("BinaryValue")
    if value is None:
        return {"DataType": kind, "StringValue": attribute["StringValue"]}
    if isinstance(value, str):
        value = base64.b64decode(value)
    return {"DataType": kind, "BinaryValue": value}
