"""Backlogs with RabbitMQ as the broker.

A backlog is a durable queue of the same type as the queue that its calls came from, and is named
``<queue>.singleton-backlog.<digest>``. Each worker consumes it with a small prefetch limit. A call
that nobody fetches is dead-lettered to its own queue after a day, also after a rollback.

AMQP cannot list queues, so ``<queue>.singleton-backlogs`` has a message with the lock key of each
backlog. It lasts as long as the calls that were added with it can.

A move publishes the call, and then acknowledges its old message. A worker that is killed in between
leaves two copies. If they have a message id, only one runs: see :mod:`...messages.copies`. Moves
use a connection of their own, because a refusal or an alarm must not stop Celery's.
"""

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from amqp.exceptions import NotFound, PreconditionFailed
from kombu.messaging import Producer

from ...internals import queue_named
from ...messages.broker import LONGEST_IN_BACKLOG, written_together
from ...messages.delivery import Delivery, note_queue
from ...messages.headers import Waiting
from ...messages.requeueing import LONGEST_PUBLISH, RequeueError, publish_together, raise_blocked
from ..brokers.ack_timeout import BACKLOG
from ..brokers.base import FETCHED_FROM, MOVED_AT_ONCE, Backlog, Broker, Call
from ..brokers.prefetch import FLOOD_QUOTA, set_quota

#: Seconds after which a call that nobody has fetched returns to its queue.
RETURNS_AFTER = LONGEST_IN_BACKLOG
#: Seconds after which a worker that adds calls to a backlog declares and lists it again.
LISTED_FOR = 60
#: While a quorum queue is 32 acknowledgements behind, RabbitMQ keeps the next ones in the channel,
#: and loses them if that closes. So a channel is not closed at once after more than so many.
MANY_ACKS = 16
#: Seconds that a worker which stops waits then.
ACKS_TAKE = 0.3
#: The header that has a call's priority while it is in a backlog. A quorum queue would sort by it.
PRIORITY = "singleton_priority"
#: The arguments of a queue that its backlogs have too.
_INHERITED = ("x-queue-type", "x-quorum-initial-group-size", "x-delivery-limit")


def backlog_queue_name(backlog: Backlog) -> str:
    """The name of a backlog's queue in RabbitMQ."""
    return f"{backlog.queue}{BACKLOG}.{backlog.digest}"


def _in_backlog(call: Call) -> tuple[Delivery, dict[str, Any]]:
    """The message that stands for a call in its backlog, and its new headers."""
    delivery, headers = call.delivery(backlog_queue_name(call.backlog)), call.new_headers
    headers[PRIORITY] = delivery.properties.get("priority")
    return delivery._replace(properties={**delivery.properties, "priority": 0}), headers


def _with_priority(message: Any) -> Any:
    """Give a message from a backlog its priority again, which a retry keeps."""
    priority = message.headers.pop(PRIORITY, 0)
    if priority is None:
        message.properties.pop("priority", None)
    elif isinstance(priority, int) and 0 <= priority <= 255:
        message.properties["priority"] = priority
    return message


def _was_rejected_in_backlog(message: Any) -> bool:
    """Whether a worker has rejected this message when it came from a backlog.

    The backlog has then dead-lettered it to its own queue. It must not run again, but go where that
    queue sends rejected messages.
    """
    deaths = (message.headers or {}).get("x-death")
    last = deaths[0] if isinstance(deaths, list) and deaths and isinstance(deaths[0], dict) else {}
    return last.get("reason") == "rejected" and BACKLOG in str(last.get("queue"))


def _task_handler(consumer: Any) -> Callable[[Any], Any]:
    """Celery's ``create_task_handler``, whose handler does not run a rejected message again."""
    handle = type(consumer).create_task_handler(consumer)
    return lambda returned: (
        returned.reject() if _was_rejected_in_backlog(returned) else handle(returned)
    )


class RabbitMQ(Broker):
    """The backlogs in a RabbitMQ."""

    most_backlogs = 1000  # each is a queue, and a quorum queue is a cluster of processes
    sent_at_once = MOVED_AT_ONCE

    def __init__(self, app: Any, connection: Any) -> None:
        super().__init__(app, connection)
        self._own: Any = None
        self._used_at = self._published_at = 0.0
        self._channels: dict[str, Any] = {}
        #: When each backlog was declared and listed by this process.
        self._listed_at: dict[Backlog, float] = {}
        #: Queue → the arguments that its backlogs inherit.
        self._inherited: dict[str, dict[str, Any]] = {}
        #: How many acknowledgements :meth:`drop` has sent to each backlog.
        self._acks: Counter[Backlog] = Counter()
        #: The backlogs that this worker consumes → their last messages. Some may be acknowledged.
        self._consumed: dict[Backlog, list[Any]] = {}
        #: How many calls were settled since :meth:`stop_consuming`.
        self._settled = 0

    @staticmethod
    def fits(connection: Any) -> bool:
        """Whether the broker speaks AMQP, and the client is Celery's default."""
        return bool(connection.transport.driver_name == "py-amqp")

    def _channel(self, purpose: str) -> Any:
        """A channel of this object's own connection. An error ends all that a channel has begun."""
        # Only traffic keeps it alive. Without heartbeats, a dead host would block the list.
        if 0 < (self._connection.heartbeat or 0) < time.monotonic() - self._used_at:
            self.close()
        self._used_at = time.monotonic()
        if self._own is None:
            timeouts = dict.fromkeys(("read_timeout", "write_timeout"), LONGEST_PUBLISH)
            options = {"confirm_publish": False, "on_blocked": raise_blocked, **timeouts}
            options = {**self._connection.transport_options, **options}
            self._own = self._connection.clone(
                transport_options=options, heartbeat=self._connection.heartbeat
            )
            self._own.ensure_connection(max_retries=0)
        if purpose not in self._channels:
            self._channels[purpose] = self._own.channel()
            if purpose == "publish":
                self._channels[purpose].tx_select()  # one confirmation for many messages
        return self._channels[purpose]

    def close(self) -> None:
        acks, self._acks = self._acks, Counter()
        with suppress(Exception):
            for backlog in (ack for ack in acks if acks[ack] > MANY_ACKS):
                # The answer waits until the queue has caught up.
                self._channels["take"].basic_get(backlog_queue_name(backlog))
        own, self._own, self._channels, self._listed_at = self._own, None, {}, {}
        if own is not None:
            with suppress(Exception):  # it may be lost, or blocked by an alarm
                own.release()
            own.collect()

    def _status(self, name: str) -> tuple[int, int]:
        """How many messages of a queue wait, and how many consumers it has."""
        try:
            return tuple(self._channel("look").queue_declare(name, passive=True)[1:])
        except NotFound:
            return 0, 0

    # --- the list of backlogs ---

    def _declare_list(self, queue: str) -> str:
        name, seconds = f"{queue}{BACKLOG}s", RETURNS_AFTER + 2 * LISTED_FOR
        # Readers take turns, so each sees the whole list. Classic, because a quorum queue would
        # count each reading as a failed delivery.
        arguments = {"x-queue-type": "classic", "x-single-active-consumer": True}
        arguments |= {"x-message-ttl": seconds * 1000, "x-expires": seconds * 2000}
        self._channel("look").queue_declare(name, False, True, False, False, arguments=arguments)
        return name

    def _read_listed_keys(self, name: str) -> list[str]:
        """Read a list of backlogs, and delete all but the newest entry of each."""
        if not any(self._status(name)):
            return []
        channel, entries = self._channel("list"), list[Any]()
        channel.basic_consume(name, callback=entries.append)
        give_up_at = time.monotonic() + LONGEST_PUBLISH
        # Wait until this is the reader whose turn it is, and has been sent all entries.
        while (status := self._status(name))[0] or not (entries or status[1] == 1):
            if time.monotonic() > give_up_at:
                raise TimeoutError(
                    f"Timed out waiting for another process to finish reading {name}"
                )
            with suppress(TimeoutError):
                self._own.drain_events(timeout=0.01)
        channel.basic_qos(0, 0, False)  # its answer comes after the last entry
        newest = {entry.body: entry for entry in entries}
        for entry in entries:
            if newest[entry.body] is not entry:
                channel.basic_ack(entry.delivery_tag)
        self._channels.pop("list").close()  # which returns the others
        return [json.loads(body) for body in newest]

    def counts(self, queues: Collection[str]) -> dict[Backlog, int]:
        keys = {queue: self._read_listed_keys(f"{queue}{BACKLOG}s") for queue in queues}
        backlogs = (Backlog(queue, key) for queue in keys for key in keys[queue])
        return {backlog: self._status(backlog_queue_name(backlog))[0] for backlog in backlogs}

    def lock_counts(self, key: str, known_queues: Collection[str]) -> dict[Backlog, int]:
        # Without reading the lists, for which workers would have to wait.
        queues = (queue for queue in known_queues if any(self._status(f"{queue}{BACKLOG}s")))
        return {
            candidate: self._status(backlog_queue_name(candidate))[0]
            for candidate in (Backlog(q, key) for q in queues)
        }

    def look_after(self, queues: Collection[str], seconds: float) -> dict[Backlog, bool]:
        for queue in queues:
            self._declare_list(queue)  # or RabbitMQ would log an error at each look
        return {backlog: count > 0 for backlog, count in self.counts(queues).items()}

    # --- moves ---

    def length(self, queue: str) -> int:
        return self._status(queue)[0]

    def is_attended(self, backlog: Backlog) -> bool:
        return self._status(backlog_queue_name(backlog))[1] > 0

    def add(self, calls: Sequence[Call]) -> None:
        now = time.monotonic()
        self._listed_at = {b: at for b, at in self._listed_at.items() if now - at < LISTED_FOR}
        for backlog in {call.backlog for call in calls}.difference(self._listed_at):
            self._declare(backlog)
            self._listed_at[backlog] = now
        self._publish([_in_backlog(call) for call in calls])

    def _declare(self, backlog: Backlog) -> None:
        arguments = {
            **self._inherited[backlog.queue],
            "x-dead-letter-exchange": "",
            "x-dead-letter-routing-key": backlog.queue,
            "x-message-ttl": RETURNS_AFTER * 1000,
            "x-expires": RETURNS_AFTER * 2000,  # it is empty by then
        }
        if arguments.get("x-queue-type") == "quorum":  # these two keep a return from losing calls
            arguments |= {"x-dead-letter-strategy": "at-least-once", "x-overflow": "reject-publish"}
        declare = self._channel("look").queue_declare
        try:
            declare(
                backlog_queue_name(backlog), False, True, False, False, arguments=arguments
            )  # durable
        except PreconditionFailed as error:
            remedy = f"Delete the queue {backlog_queue_name(backlog)} once it is empty"
            raise RequeueError(
                f"the backlog queue already exists with different arguments. {remedy}. {error}"
            ) from error
        # In the transaction of the calls, so that none is in a backlog that is not listed.
        Producer(self._channel("publish")).publish(  # type: ignore[no-untyped-call]
            json.dumps(backlog.key), self._declare_list(backlog.queue), delivery_mode=2
        )

    def _publish(self, messages: Sequence[tuple[Delivery, dict[str, Any]]]) -> None:
        # During a flood, only the first move looks for an alarm: that takes a round trip.
        is_alarm_likely = time.monotonic() > self._published_at + 0.1
        publish_together(self._channel("publish"), messages, probes=is_alarm_likely)
        self._published_at = time.monotonic()

    def send_back(self, calls: Sequence[Call]) -> None:
        self._publish([(call.delivery(call.backlog.queue), call.new_headers) for call in calls])

    def take(self, backlog: Backlog, count: int = MOVED_AT_ONCE) -> list[Call]:
        name, received = backlog_queue_name(backlog), list[Any]()
        if not (count := min(count, self._status(name)[0])):
            return []
        channel = self._channel("take")
        channel.basic_qos(0, count, False)
        tag = channel.basic_consume(name, callback=received.append)
        while len(received) < count:
            try:
                self._own.drain_events(timeout=0.1)
            except TimeoutError:
                if not self._status(name)[0]:  # workers were quicker
                    break
        channel.basic_cancel(tag)
        messages = (_with_priority(channel.message_to_python(message)) for message in received)
        return [
            Call(message, backlog, Waiting.from_headers(message.headers)) for message in messages
        ]

    def drop(self, calls: Sequence[Call]) -> None:
        if calls:
            calls[-1].message.ack(multiple=True)
            self._acks[calls[-1].backlog] += 1

    # --- in a worker's main loop ---

    def start(self, consumer: Any, will_fetch: bool) -> None:
        super().start(consumer, will_fetch)
        # On Celery's connection, so that its loop receives the calls, and they return when that is
        # lost. On another channel, so that they have a prefetch limit of their own.
        self._fetching: Any = self._connection.channel() if will_fetch else None
        # For all tasks, because a deploy may have taken the lock off one that has a backlog.
        consumer.create_task_handler = partial(_task_handler, consumer)

    def allows_backlogs(self, queue: str) -> bool:
        declared = queue_named(self._consumer.task_consumer, queue)
        arguments = declared.queue_arguments or {}
        self._inherited[queue] = {name: arguments[name] for name in _INHERITED if name in arguments}
        # If Celery has not declared the queue, only the app's settings could name its type.
        kind = arguments.get("x-queue-type", "unknown" if declared.no_declare else "classic")
        return kind in ("classic", "quorum") and not (declared.auto_delete or declared.exclusive)

    def sweep(self, last: Call, as_call: Callable[[Any], Call | None]) -> None:
        # RabbitMQ shows no message without delivering it. But Celery's loop would do much else
        # between two messages, with gevent even wait for 0.1 s.
        with suppress(TimeoutError):
            for _ in range(FLOOD_QUOTA // 2 - 1):  # the other half comes while these are moved
                self._connection.drain_events(timeout=0)

    def settle(self, calls: Sequence[Call]) -> None:
        with written_together(self._connection.connection):
            super().settle(calls)
        self._settled += len(calls)

    def wait_for_acks(self) -> None:
        if self._settled > MANY_ACKS:
            time.sleep(ACKS_TAKE)

    def fetch(self, backlog: Backlog, window: int, on_room: Callable[[], None]) -> bool:
        if backlog not in self._consumed:
            self._consumed[backlog] = []
            # Neither waits for an answer, because the main loop must not stand still.
            set_quota(self._fetching, window)
            self._fetching.basic_consume(
                backlog_queue_name(backlog),
                backlog.digest,
                nowait=True,
                callback=partial(self._receive, backlog),
                on_cancel=lambda _: self._consumed.pop(backlog, None),  # its queue was deleted
            )
        return False

    def _receive(self, backlog: Backlog, raw: Any) -> None:
        """Have Celery receive a call as if it came from its own queue, where a retry has to go."""
        task_consumer = self._consumer.task_consumer
        message = _with_priority(self._fetching.message_to_python(raw))
        if not task_consumer.consuming_from(backlog.queue):
            message.requeue()
            return
        message.delivery_info["routing_key"], message.accept = backlog.queue, task_consumer.accept
        note_queue(message, queue_named(task_consumer, backlog.queue))
        setattr(message, FETCHED_FROM, backlog)
        if (earlier := self._consumed.get(backlog)) is not None:
            earlier[:] = [*(fetched for fetched in earlier if not fetched.acknowledged), message]
        task_consumer.on_message(message)

    def has_fetched(self, backlog: Backlog) -> bool:
        return not all(message.acknowledged for message in self._consumed.get(backlog, ()))

    def stop_fetching(self, backlog: Backlog) -> None:
        if backlog in self._consumed:
            del self._consumed[backlog]
            self._fetching.basic_cancel(backlog.digest, nowait=True)

    def stop_consuming(self) -> None:
        self._settled = 0
        while self._consumed:
            self._fetching.basic_cancel(self._consumed.popitem()[0].digest)
        super().stop_consuming()
