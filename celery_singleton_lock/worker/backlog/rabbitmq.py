"""Backlogs with RabbitMQ as the broker.

A backlog is a durable queue of the same type as the queue that its calls came from, and is named
``<queue>.singleton-backlog.<digest>``. Each worker consumes it with a small prefetch limit. A call
that nobody fetches is dead-lettered to its own queue after a day, also after an uninstall.

AMQP cannot list queues, so ``<queue>.singleton-backlogs`` has a message with the lock key of each
backlog. It lasts as long as the calls that were added with it can. :mod:`.record` is a second list.

A move publishes the call, and then acknowledges its old message. A worker that is killed in between
leaves two copies. If they have a message id, only one runs: see :mod:`...messages.copies`. Moves
use a connection of their own, because a refusal or an alarm must not stop Celery's.
"""

from __future__ import annotations

import json
import math
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from amqp.exceptions import NotFound, PreconditionFailed
from kombu.messaging import Producer

from ...celery_glue.internals import queue_named
from ...messages.broker import LONGEST_IN_BACKLOG, server_version, written_together
from ...messages.delivery import Delivery, note_queue
from ...messages.headers import Waiting
from ...messages.requeueing import LONGEST_PUBLISH, publish_together, raise_blocked
from ...options.parsing import max_backlogs
from ...text.loggers import get_logger
from ..brokers.base import (
    FETCHED_FROM,
    MOVED_AT_ONCE,
    Backlog,
    BacklogRefusedError,
    Broker,
    Call,
    OnCall,
    body_size,
)
from ..brokers.limits import BACKLOG, BROKER_LIMITS, TIMEOUT_ARGUMENT, declared_ack_timeout
from ..brokers.prefetch import FLOOD_QUOTA
from .channels import Channels
from .record import IN_USE_FOR, BacklogRecord

logger = get_logger(__name__)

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


class _QueueStatus(NamedTuple):
    #: Those that wait, without those that a consumer has.
    messages: int
    consumers: int


def backlog_queue_name(backlog: Backlog) -> str:
    """The name of a backlog's queue in RabbitMQ."""
    return f"{backlog.queue}{BACKLOG}.{backlog.digest}"


def _in_backlog(call: Call) -> tuple[Delivery, dict[str, Any]]:
    """The message that stands for a call in its backlog, and its new headers."""
    delivery = call.delivery(backlog_queue_name(call.backlog))
    headers = call.new_headers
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
    arrivals = BROKER_LIMITS.get(consumer).arrivals
    arrivals.clear()  # those of the last connection

    def on_message(message: Any) -> Any:
        arrivals.setdefault(message, time.monotonic())
        if PRIORITY in (message.headers or ()):  # its backlog has returned it to its queue
            _with_priority(message)
        return message.reject() if _was_rejected_in_backlog(message) else handle(message)

    return on_message


class RabbitMQ(Broker):
    """The backlogs in a RabbitMQ."""

    has_backlogs = True
    sent_at_once = MOVED_AT_ONCE

    def __init__(self, app: Any, connection: Any) -> None:
        super().__init__(app, connection)
        self.most_backlogs = max_backlogs(app)
        self._record = BacklogRecord(app, connection.virtual_host or "/")
        #: The backlogs that were in use at the last look, in case both lists are lost.
        self._in_use: set[Backlog] = set()
        self._own: Any = None
        self._used_at = 0.0
        self._published_at = 0.0
        self._channels: dict[str, Any] = {}
        #: When each backlog was declared and listed by this process.
        self._listed_at: dict[Backlog, float] = {}
        #: Queue → the arguments that its backlogs inherit.
        self._inherited: dict[str, dict[str, Any]] = {}
        #: How many acknowledgements :meth:`drop` has sent to each backlog.
        self._acks: Counter[Backlog] = Counter()
        #: At the last read of the record: the broker's list, the record, and when that was.
        self._last_read: tuple[set[Backlog], dict[Backlog, float], float] = set(), {}, -math.inf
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
            timeouts = dict.fromkeys(("read_timeout", "write_timeout"), self.answers_in)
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
        try:
            for backlog in (ack for ack in acks if acks[ack] > MANY_ACKS):
                # The answer waits until the queue has caught up.
                self._channels["take"].basic_get(backlog_queue_name(backlog))
        except Exception as error:  # noqa: BLE001 -- the connection has to close anyway
            logger.debug("Could not wait for RabbitMQ to process acknowledgements: %r", error)
        own = self._own
        self._own = None
        self._channels = {}
        self._listed_at = {}
        if own is not None:
            try:
                own.release()
            except Exception as error:  # noqa: BLE001 -- it may be lost, or blocked by an alarm
                logger.debug("Could not close the connection for backlogs: %r", error)
            own.collect()

    def _find(self, name: str) -> _QueueStatus | None:
        """The status of a queue, if it exists."""
        try:
            _, messages, consumers = self._channel("look").queue_declare(name, passive=True)
        except NotFound:
            return None
        return _QueueStatus(messages, consumers)

    def _status(self, name: str) -> _QueueStatus:
        return self._find(name) or _QueueStatus(messages=0, consumers=0)

    # --- the list of backlogs ---

    def _declare_list(self, queue: str) -> str:
        name = f"{queue}{BACKLOG}s"
        seconds = RETURNS_AFTER + 2 * LISTED_FOR
        # Readers take turns, so each sees the whole list. Classic, because a quorum queue would
        # count each reading as a failed delivery.
        arguments = {"x-queue-type": "classic", "x-single-active-consumer": True}
        arguments |= {"x-message-ttl": seconds * 1000, "x-expires": seconds * 2000}
        self._channel("look").queue_declare(
            name, durable=True, auto_delete=False, arguments=arguments
        )
        return name

    def _read_listed_keys(self, name: str) -> list[str]:
        """Read a list of backlogs, and delete all but the newest entry of each."""
        if not any(self._status(name)):
            return []
        channel = self._channel("list")
        entries: list[Any] = []
        channel.basic_consume(name, callback=entries.append)
        give_up_at = time.monotonic() + LONGEST_PUBLISH
        # Wait until this is the reader whose turn it is, and has been sent all entries.
        while True:
            unsent, readers = self._status(name)
            has_turn = entries or readers == 1
            if has_turn and not unsent:
                break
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

    def _listed(self, queues: Collection[str]) -> set[Backlog]:
        listed = ((q, text) for q in queues for text in self._read_listed_keys(f"{q}{BACKLOG}s"))
        return {Backlog.named(*name) for name in listed}

    def _recorded(self) -> set[Backlog]:
        return {b for b, age in (self._record.exchange() or {}).items() if age < IN_USE_FOR}

    def _count(self, backlogs: Iterable[Backlog]) -> dict[Backlog, int]:
        return {backlog: self._status(backlog_queue_name(backlog)).messages for backlog in backlogs}

    def counts(self, queues: Collection[str]) -> dict[Backlog, int]:
        known = self._listed(queues) | self._recorded() | self._in_use
        return self._count(backlog for backlog in known if backlog.queue in queues)

    def all_counts(self, known_queues: Collection[str]) -> dict[Backlog, int]:
        return self._count(self._listed(known_queues) | self._recorded())

    def lock_counts(self, key: str, known_queues: Collection[str]) -> dict[Backlog, int]:
        # Without reading the broker's lists, for which workers would have to wait.
        listed = (Backlog(q, key) for q in known_queues if any(self._status(f"{q}{BACKLOG}s")))
        return self._count({*listed, *(b for b in self._recorded() if b.key == key)})

    def look_after(self, queues: Collection[str], seconds: float) -> dict[Backlog, bool]:
        lists = {}
        for queue in queues:  # RabbitMQ logs an error for each look at a list that does not exist
            with suppress(NotFound, PreconditionFailed):  # its node is down, or the vhost is full
                lists[queue] = self._declare_list(queue)
        listed = self._listed(lists)
        listed_before, ages, read_at = self._last_read
        if listed != listed_before or time.monotonic() > read_at + LISTED_FOR:  # spare the store
            ages = self._record.exchange() or {}
            read_at = time.monotonic()
        recorded = {backlog for backlog in ages if ages[backlog] < IN_USE_FOR}
        known = {b for b in listed | recorded | self._in_use if b.queue in queues}
        found = {b: status for b in known if (status := self._find(backlog_queue_name(b)))}
        self._in_use = {backlog for backlog in found if any(found[backlog])}
        # Restore each list from the other. A backlog that was just entered is about to be declared.
        unrecorded = (listed | self._in_use).intersection(found) - recorded
        gone = [b for b in known.difference(found) if ages.get(b, 0) > 2 * LONGEST_PUBLISH]
        if unrecorded or gone:
            ages = self._record.exchange(unrecorded, gone=gone) or ages
        self._last_read = listed, ages, read_at
        if unlisted := [backlog for backlog in self._in_use - listed if backlog.queue in lists]:
            for backlog in unlisted:
                self._list(backlog, lists[backlog.queue])
            self._publish([])
        return dict.fromkeys(ages.keys() - known, False) | {b: found[b][0] > 0 for b in found}

    def _list(self, backlog: Backlog, name: str) -> None:
        """Add a backlog to the list of this name, in the transaction of the next publish."""
        producer = Producer(self._channel("publish"))  # type: ignore[no-untyped-call]
        producer.publish(json.dumps(backlog.name[1]), name, delivery_mode=2)  # type: ignore[no-untyped-call]

    # --- moves ---

    def length(self, queue: str) -> int:
        return self._status(queue).messages

    def is_attended(self, backlog: Backlog) -> bool:
        return self._status(backlog_queue_name(backlog)).consumers > 0

    def add(self, calls: Sequence[Call]) -> None:
        now = time.monotonic()
        self._listed_at = {b: at for b, at in self._listed_at.items() if now - at < LISTED_FOR}
        if new := {call.backlog for call in calls}.difference(self._listed_at):
            record = self._record.exchange(new, self.most_backlogs)
            if record is not None and not new <= record.keys():
                raise BacklogRefusedError
        for backlog in new:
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
        name = backlog_queue_name(backlog)
        try:
            # In the transaction of the calls, so that none is in a backlog that is not listed.
            self._list(backlog, self._declare_list(backlog.queue))
            declare(name, durable=True, auto_delete=False, arguments=arguments)
        except PreconditionFailed as error:
            if "inequivalent" not in str(error):  # such as a limit for the number of queues
                raise BacklogRefusedError(str(error)) from error
            # A backlog from before the broker's upgrade to 4.3 has a timeout, and is fine to use.
            if TIMEOUT_ARGUMENT not in str(error):
                raise BacklogRefusedError(
                    "the backlog queue already exists with different arguments. "
                    f"Delete the queue {name} once it is empty. {error}"
                ) from error

    def _publish(self, messages: Sequence[tuple[Delivery, dict[str, Any]]]) -> None:
        # During a flood, only the first move looks for an alarm: that takes a round trip.
        is_alarm_likely = time.monotonic() > self._published_at + 0.1
        publish_together(self._channel("publish"), messages, probes=is_alarm_likely)
        self._published_at = time.monotonic()

    def send_back(self, calls: Sequence[Call]) -> None:
        self._publish([(call.delivery(call.backlog.queue), call.new_headers) for call in calls])

    def take(self, backlog: Backlog, count: int = MOVED_AT_ONCE) -> list[Call]:
        name = backlog_queue_name(backlog)
        surplus: list[int] = []
        # RabbitMQ cannot be asked for so many bytes, so this guesses how many calls that is.
        count = min(count, self._step.get(backlog, 1), self._status(name).messages)
        if not count:
            return []
        messages = map(_with_priority, self._get(name, count))
        calls = (Call(m, backlog, Waiting.from_headers(m.headers)) for m in messages)
        kept = self._take_a_step(backlog, calls, lambda c: surplus.append(c.message.delivery_tag))
        for tag in surplus:  # only now, or they would be delivered here again
            self._channel("take").basic_reject(tag, requeue=True)
        return kept

    def _get(self, name: str, count: int) -> Iterator[Any]:
        """Receive up to so many messages of a queue, one at a time."""
        channel = self._channel("take")
        received: deque[Any] = deque()
        channel.basic_qos(0, count, False)
        tag = channel.basic_consume(name, callback=received.append)
        for _ in range(count):
            while not received:
                try:
                    self._own.drain_events(timeout=0.1)
                except TimeoutError:
                    if not self._status(name).messages:  # workers were quicker
                        break
            if not received:
                break
            yield channel.message_to_python(received.popleft())
        channel.basic_cancel(tag)
        yield from map(channel.message_to_python, received)

    def drop(self, calls: Sequence[Call]) -> None:
        calls[-1].message.ack(multiple=True)
        self._acks[calls[-1].backlog] += 1

    # --- in a worker's main loop ---

    def start(self, consumer: Any) -> None:
        super().start(consumer)
        self._fetching = Channels(consumer)
        self.most_fetching = self._fetching.most
        self._version = server_version(self._connection)
        # For all tasks, because a deploy may have taken the lock off one that has a backlog.
        consumer.create_task_handler = partial(_task_handler, consumer)

    def allows_backlogs(self, queue: str) -> bool:
        declared = queue_named(self._consumer.task_consumer, queue)
        arguments = declared.queue_arguments or {}
        # Before 4.3, only a queue can have a timeout. But RabbitMQ does not compare it when a queue
        # is declared again, so a backlog that was declared without one can still be used.
        names = list(_INHERITED)
        if (3, 12) <= self._version < (4, 3):
            names.append(TIMEOUT_ARGUMENT)
        self._inherited[queue] = {name: arguments[name] for name in names if name in arguments}
        # If Celery has not declared the queue, only the app's settings could name its type.
        kind = arguments.get("x-queue-type", "unknown" if declared.no_declare else "classic")
        is_temporary = declared.auto_delete or declared.exclusive
        return kind in ("classic", "quorum") and not is_temporary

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

    def fetch(
        self, backlog: Backlog, window: int, on_room: Callable[[], None], on_call: OnCall
    ) -> bool:
        if (name := backlog_queue_name(backlog)) not in self._fetching:
            receive = partial(self._receive, backlog, on_call)
            self._fetching.consume(name, window, self._consumer_arguments(backlog.queue), receive)
        return False

    def _consumer_arguments(self, queue: str) -> dict[str, Any]:
        """Those that give the calls from a backlog the consumer timeout of their own queue."""
        declared = queue_named(self._consumer.task_consumer, queue)
        kind = self._inherited[queue].get("x-queue-type")
        timeout = declared_ack_timeout(declared)
        is_classic_by_default = BROKER_LIMITS.get(self._consumer).is_classic_by_default
        is_classic = kind == "classic" if kind else is_classic_by_default  # those refuse it
        return {TIMEOUT_ARGUMENT: timeout} if timeout and not is_classic else {}

    def _receive(self, backlog: Backlog, on_call: OnCall, message: Any) -> None:
        """Have Celery receive a call as if it came from its own queue, where a retry has to go."""
        task_consumer = self._consumer.task_consumer
        if not task_consumer.consuming_from(backlog.queue):
            self.stop_fetching(backlog, refuses=True)  # or the message would come straight back
            message.requeue()
            return
        on_call(body_size(message))
        message.delivery_info["routing_key"] = backlog.queue
        message.accept = task_consumer.accept
        note_queue(message, queue_named(task_consumer, backlog.queue))
        setattr(message, FETCHED_FROM, backlog)
        task_consumer.on_message(_with_priority(message))

    def has_fetched(self, backlog: Backlog) -> bool:
        return self._fetching.has_messages(backlog_queue_name(backlog))

    def stop_fetching(self, backlog: Backlog, refuses: bool) -> None:
        self._fetching.cancel(backlog_queue_name(backlog), refuses)

    def tidy_up(self) -> None:
        self._fetching.close_idle()

    def stop_consuming(self) -> None:
        self._settled = 0
        self._fetching.cancel_all()
        super().stop_consuming()
