"""What a worker or a command can do with waiting calls in a broker."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from hashlib import blake2b
from itertools import islice
from typing import Any, NamedTuple

from ...locking.stores.terms import urgency_in, with_urgency
from ...messages.delivery import Delivery, new_message_id, noted_fields, read_message_id
from ...messages.headers import HEADER, NEVER, Waiting
from ...messages.requeueing import LONGEST_PUBLISH, RequeueError, send
from ..base_request import BaseRequest

#: The attribute of a message that names the backlog from which it was fetched.
FETCHED_FROM = "singleton_backlog"
#: How many calls are moved in one step. With Redis, that blocks the main loop for about 10 ms.
MOVED_AT_ONCE = 200
#: A step also ends once it has so many bytes, because it holds several copies of them.
BYTES_AT_ONCE = 1_000_000


OnCall = Callable[[int], None]


class BacklogRefusedError(RequeueError):
    """A backlog cannot be created. Those that exist may still take calls."""


class Backlog(NamedTuple):
    """The calls from one queue that wait in the broker for one lock.

    With ``lock_order="priority"``, each priority has a backlog of its own. RabbitMQ cannot put a
    call anywhere but at the end, and this way workers have the first calls of each priority.
    """

    queue: str
    key: str
    urgency: int = 0

    @classmethod
    def named(cls, queue: str, text: str) -> Backlog:
        """The reverse of :attr:`name`."""
        urgency = urgency_in(text)
        return cls(queue, text.rpartition("^")[0] if urgency else text, urgency)

    @property
    def name(self) -> tuple[str, str]:
        """How it is listed. The stored format has two values, so the urgency is in the second."""
        return self.queue, with_urgency(self.key, self.urgency)

    @property
    def digest(self) -> str:
        """Stands for both in the broker, where names have to be short."""
        text = "\0".join(self.name).encode("utf-8", "surrogatepass")
        return blake2b(text, digest_size=10).hexdigest()


class Call(NamedTuple):
    """A message of protocol 2 that this process has received, and not acknowledged.

    Attributes:
        message: kombu's message.
        backlog: Its queue and its lock, whether or not they have a backlog.
        waiting: Its place in line, and how long it has waited. That goes into its next message.
        is_due: Whether its eta has passed, if it has one.
    """

    message: Any
    backlog: Backlog
    waiting: Waiting
    is_due: bool = True

    @property
    def new_headers(self) -> dict[str, Any]:
        """The headers that change when the call is moved."""
        if self.waiting is NEVER:
            return {}
        waiting = self.waiting.with_original(self.message.headers, self.message.delivery_info)
        return {**({"eta": None} if self.is_due else {}), HEADER: waiting.as_header()}

    def as_redelivered(self) -> Call:
        """The call with a header that says that there may be a copy of its message."""
        return self._replace(waiting=replace(self.waiting, is_redelivered=True))

    def delivery(self, queue: str) -> Delivery:
        """The call in the form in which it can be published again, to ``queue``."""
        message = self.message
        return Delivery(
            owner_token="",
            queue=queue,
            is_amqp="consumer_tag" in message.delivery_info,
            can_requeue=True,
            message_id=read_message_id(message.properties) or new_message_id(),
            body=message.body,
            content_type=message.content_type,
            content_encoding=message.content_encoding,
            headers=message.headers,
            properties=noted_fields(message).get("properties", message.properties),
        )


def body_size(message: Any) -> int:
    """The bytes of a message's body, which kombu has decompressed but not decoded."""
    return len(message.body or "")


def first_step(calls: Iterable[Call], most: int = MOVED_AT_ONCE) -> list[Call]:
    """As many of the first calls as can be moved in one step."""
    step: list[Call] = []
    size = 0
    for call in islice(calls, most):
        step.append(call)
        if (size := size + body_size(call.message)) >= BYTES_AT_ONCE:
            break
    return step


def fetched_from(message: Any) -> Backlog | None:
    """The backlog from which a message came; ``None`` if it came from its queue."""
    return getattr(message, FETCHED_FROM, None)


class Broker:
    """A broker without backlogs, and the base class of those with them.

    Moving a call takes two steps: :meth:`add` or :meth:`send_back`, and then :meth:`settle`. Errors
    are those of the broker's client.

    Args:
        app: The app.
        connection: kombu's connection. In a worker, that of Celery's consumer.
    """

    has_backlogs = False
    #: How many backlogs there may be.
    most_backlogs = 0
    #: From how many a worker can fetch at a time.
    most_fetching = 0
    #: Whether a backlog is in the order of its calls' places, and not in that of their arrival.
    is_sorted = False
    #: Whether each :meth:`fetch` can have another window.
    fetches_batches = False
    #: Whether a call that is handed back loses its place in line, and returns to its backlog.
    hands_back_as_it_came = True
    #: How many calls :meth:`send_back` takes. It has to move all of them, or none.
    sent_at_once = 1
    #: Whether a worker has to call the methods of the first section in a thread, one at a time.
    needs_thread = True
    #: Seconds that the broker has for each answer on a connection that this object opens.
    answers_in = LONGEST_PUBLISH

    def __init__(self, app: Any, connection: Any) -> None:
        self._app = app
        self._connection = connection
        #: Backlog → how many calls like the last ones that were taken from it make a step.
        self._step: dict[Backlog, int] = {}

    # --- in any process ---

    def counts(self, queues: Collection[str]) -> dict[Backlog, int]:
        """The backlogs of these queues, and how many calls each has. Some may be empty."""
        return {}

    def all_counts(self, known_queues: Collection[str]) -> dict[Backlog, int]:
        """Like :meth:`counts`, but for all queues if the broker can list their backlogs."""
        return self.counts(known_queues)

    def lock_counts(self, key: str, known_queues: Collection[str]) -> dict[Backlog, int]:
        """Like :meth:`all_counts`, for one lock."""
        return {b: count for b, count in self.all_counts(known_queues).items() if b.key == key}

    def length(self, queue: str) -> int:
        """How many messages in a queue wait for a worker."""
        with self._connection.clone() as connection:
            connection.ensure_connection(max_retries=0)
            with suppress(*connection.channel_errors):  # some transports have no empty queues
                _, messages, _ = connection.default_channel.queue_declare(queue, passive=True)
                return int(messages)
        return 0

    def add(self, calls: Sequence[Call]) -> None:
        """Put calls into their backlogs, all or none."""
        raise NotImplementedError

    def take(self, backlog: Backlog, count: int = MOVED_AT_ONCE) -> list[Call]:
        """Receive the first calls of a backlog, for :meth:`drop` or :meth:`send_back`.

        Large calls come in smaller numbers. If this process dies before either, the broker
        delivers them again.
        """
        raise NotImplementedError

    def _take_a_step(
        self, backlog: Backlog, calls: Iterable[Call], put_back: Callable[[Call], None]
    ) -> list[Call]:
        """Keep the first of the calls that were taken, if they are far larger than expected."""
        kept: list[Call] = []
        size = 0
        for call in calls:
            if size > 4 * BYTES_AT_ONCE:
                put_back(call)
            else:
                kept.append(call)
                size += body_size(call.message)
        self._step[backlog] = max(1, BYTES_AT_ONCE * len(kept) // max(1, size))
        return kept

    def drop(self, calls: Sequence[Call]) -> None:
        """Delete the calls that :meth:`take` has returned, or the first ones of them."""

    def put_back(self, calls: Sequence[Call]) -> None:
        """Return all calls that were taken and not dropped to the front of their backlog."""
        self.close()

    def send_back(self, calls: Sequence[Call]) -> None:
        """Put calls at the end of their queues."""
        for call in calls:
            send(self._app, call.delivery(call.backlog.queue), call.new_headers)

    def requeue(self, backlog: Backlog, count: int = MOVED_AT_ONCE) -> int:
        """Move the first calls of a backlog to the end of its queue. Returns how many."""
        calls = self.take(backlog, count)
        if calls:
            self.send_back(calls)
            self.drop(calls)
        return len(calls)

    def requeue_all(self, counts: dict[Backlog, int]) -> Iterator[int]:
        """Requeue so many calls of these backlogs, and yield how many each step has moved.

        Not until they are empty, because workers may move the calls back meanwhile.
        """
        for backlog, left in counts.items():
            while left > 0 and (count := self.requeue(backlog, min(left, MOVED_AT_ONCE))):
                left -= count
                yield count

    def look_after(self, queues: Collection[str], seconds: float) -> dict[Backlog, bool]:
        """Keep the calls in the backlogs of these queues from returning to their queues.

        That may take ``seconds``. The next call continues it.

        Returns:
            Each backlog that counts against ``most_backlogs``, and whether to fetch from it.
        """
        return {}

    def is_attended(self, backlog: Backlog) -> bool:
        """Whether another worker is known to fetch from a backlog."""
        return False

    def close(self) -> None:
        """Close what this object has opened. It connects again if it is used again."""

    # --- in a worker's main loop ---

    def start(self, consumer: Any) -> None:
        """Work for Celery's consumer, which does not consume yet."""
        self._consumer = consumer

    def protect_reads(
        self,
        count_parked: Callable[[], int],
        has_backlog: Callable[[], bool],
        is_line_growing: Callable[[], bool],
    ) -> None:
        """Keep a crash from losing what the worker reads while runs wait. Only Redis needs this."""

    def on_message(self, message: Any) -> Call | None:
        """Prepare a message for Celery. Returns its call if it has to be sent anew first."""
        return None

    def on_request(self, request: BaseRequest) -> None:
        """Note that Celery has made a request of a message."""

    def may_park(self, message: Any) -> bool:
        """Whether a message may be parked as it is. If not, its run sends it anew from a slot."""
        return True

    def is_near_limit(self, message: Any) -> bool:
        """Whether a few more deliveries would dead-letter a message that was just parked."""
        return False

    def allows_backlogs(self, queue: str) -> bool:
        """Whether a backlog of this queue would be as durable as the queue."""
        raise NotImplementedError

    def sweep(self, last: Call, as_call: Callable[[Any], Call | None]) -> None:
        """Move the next calls straight from the queue of ``last`` to their backlogs, if possible.

        Given a message, ``as_call`` returns its call if that belongs in a backlog.
        """

    def settle(self, calls: Sequence[Call]) -> None:
        """Let go of the messages of calls that were moved."""
        for call in calls:
            call.message.ack()

    def fetch(
        self, backlog: Backlog, window: int, on_room: Callable[[], None], on_call: OnCall
    ) -> bool:
        """Have Celery receive calls from a backlog, until ``window`` of them are unacknowledged.

        They do not count against the worker's prefetch count. If the broker does not deliver the
        next one by itself, ``on_room`` is called when one is acknowledged. ``on_call`` gets the
        bytes of each call that comes, or 0 if it is clear that none does.

        Returns:
            Whether to call this again at once, because it has done only a part.
        """
        raise NotImplementedError

    def forget(self, message: Any) -> None:
        """Count a fetched message no longer against the window, if the broker allows that."""

    def has_fetched(self, backlog: Backlog) -> bool:
        """Whether calls that this worker has fetched from a backlog count against its window."""
        raise NotImplementedError

    def stop_fetching(self, backlog: Backlog, refuses: bool) -> None:
        """Receive no more calls from a backlog. With ``refuses``, not even those on their way."""

    def tidy_up(self) -> None:
        """Close what was opened to fetch from backlogs, and is not in use any more."""

    def renew(self, message: Any) -> bool:
        """Start the broker's timeout for a parked message anew, if that needs no other message."""
        return False

    def hand_back(self, calls: Sequence[Call]) -> None:
        """Return calls to the front of where they came from, because the worker gives them up.

        Where that is not done, the broker delivers them again once the connection is closed.
        """
        for call in calls:
            call.message.requeue()

    def wait_for_acks(self) -> None:
        """Give the broker time for the calls that were settled since :meth:`stop_consuming`."""

    def finish_receiving(self) -> None:
        """Wait for a message that is on its way, because the worker changes its queues."""

    def stop_consuming(self) -> None:
        """Cancel Celery's consumer, so that this worker does not get what it hands back."""
        self._consumer.task_consumer.cancel()
