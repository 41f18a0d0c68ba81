"""How a worker's main process moves waiting calls to the broker, and learns which backlogs exist.

A call that leaves stays unacknowledged until the broker has its next message. If the broker refuses
that, Celery receives the call once more, and the worker does without such moves for a while.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Any, Literal

from ...escaping import get_logger
from ...messages.requeueing import UNTRIED_FOR
from ...state import consumer_state
from ..brokers.base import MOVED_AT_ONCE, Backlog, Call
from .fetcher import Fetcher
from .jobs import BLOCKS_FOR, BrokerJobs

logger = get_logger(__name__)

#: Where a call goes: to its backlog, to the end of its queue, or there slowly.
Way = Literal["backlog", "queue", "round"]

#: Seconds between two looks at the broker's backlogs, and how many backlogs add one more second.
POLL_INTERVAL, POLLED_PER_SECOND = 2.0, 200
#: Seconds between two looks at most, if the broker refuses them.
LONGEST_BACKOFF = 300.0
#: How many calls go round their queue per second, and in one step. More would keep a core busy.
ROUND_PER_SECOND, ROUND_AT_ONCE = 100, 20


class Mover:
    """The moves of one worker during one connection to the broker. Only its main loop may call it.

    Args:
        consumer: Celery's consumer, which is connected, and does not consume yet.
        in_loop: Has a function called in the main loop. Any thread may use it.
        most_fetched: How many calls to fetch from all backlogs together; 0 to use no backlogs.

    Attributes:
        backlogs: The backlogs of this worker's queues that have calls, as far as it knows.
        has_backlogs: Whether this worker uses backlogs at all.
    """

    def __init__(
        self, consumer: Any, in_loop: Callable[[Callable[[], None]], None], most_fetched: int
    ) -> None:
        self._consumer, self._most_fetched = consumer, most_fetched
        self.jobs = BrokerJobs(consumer, in_loop)
        self.broker = self.jobs.broker
        self.backlogs: set[Backlog] = set()
        #: Those that are empty, but whose last calls this worker still has. They keep their window,
        #: or a line that grows slowly would get a new one at each look, and pile up here.
        self._emptied: set[Backlog] = set()
        #: Those that the broker may not have yet. A fetch would make RabbitMQ close the channel.
        self._unmade: set[Backlog] = set()
        #: Queue → the backlogs that the broker lists for it, empty ones included.
        self._listed: defaultdict[str, set[Backlog]] = defaultdict(set)
        self._leaving: dict[Way, list[Call]] = {"backlog": [], "queue": [], "round": []}
        #: Way → before when no call may take it, and why the broker has last refused it.
        self._not_before: dict[Way, float] = dict.fromkeys(self._leaving, 0.0)
        self._refusal = ""
        #: The queues that the worker has warned of. That outlasts the connection.
        self._warned = consumer_state(consumer).warned
        self._is_moving = self._is_sweeping = False
        self._look_every = POLL_INTERVAL
        self.fetcher = Fetcher(consumer, self.jobs, most_fetched, self._fetchable)
        self.has_backlogs = most_fetched > 0 and self.broker.most_backlogs > 0
        self.broker.start(consumer, self.has_backlogs)
        if self.has_backlogs:
            # At once, so that no new call passes a backlog. And without a time limit, or kombu
            # would restore what no worker has renewed for long, one message after the other.
            try:
                self._begin_with(self.broker.look_after(self.queues(), float("inf")))
            except Exception as error:
                self._note_refusal("backlog", error)
            self.jobs.later(POLL_INTERVAL, self._poll)

    def queues(self) -> list[str]:
        """The queues that this worker consumes, and that can have backlogs."""
        names = (queue.name for queue in self._consumer.task_consumer.queues)
        return list(filter(self.broker.allows_backlogs, names))

    def _fetchable(self) -> set[Backlog]:
        return self.backlogs - self._unmade if self._unmade else self.backlogs

    # --- calls leave ---

    def takes(self, backlog: Backlog, is_long: bool = True) -> bool:
        """Whether a call can go to this backlog now. Half of all are left for long lines."""
        if not self.has_backlogs:
            return False
        if time.monotonic() < self._not_before["backlog"]:
            self._warn_once(backlog.queue)
            return False
        if backlog in self.backlogs:
            return True
        is_consumed = self._consumer.task_consumer.consuming_from(backlog.queue)
        listed, most = self._listed[backlog.queue], self.broker.most_backlogs
        has_room = backlog in listed or len(listed) < (most if is_long else most / 2)
        has_room &= len(self.backlogs) < self._most_fetched / 2
        return bool(is_consumed and has_room and self.broker.allows_backlogs(backlog.queue))

    @property
    def can_send_back(self) -> bool:
        """Whether a call can go to its queue now."""
        return time.monotonic() >= self._not_before["queue"]

    @property
    def leaving(self) -> int:
        """How many calls wait to be sent to their queue."""
        return len(self._leaving["queue"])

    def move(self, calls: Sequence[Call], way: Way) -> None:
        """Move calls to the broker, now or in a moment."""
        for backlog in {call.backlog for call in calls}:
            if way == "round":
                self._warn_once(backlog.queue)
            elif way == "backlog" and backlog not in self.backlogs:
                self.backlogs.add(backlog)
                self._unmade.add(backlog)
                self._listed[backlog.queue].add(backlog)
        self._leaving[way] += calls
        self._move_next()

    def _move_next(self) -> None:
        """Begin the next move. Calls that come meanwhile go together after it."""
        if self._is_moving or (self._is_sweeping and self.broker.needs_thread):
            return
        way = next((way for way, calls in self._leaving.items() if calls), None)
        if way is None:
            return
        self._is_moving = True
        count = MOVED_AT_ONCE if way == "backlog" else self.broker.sent_at_once
        if way == "round":
            # They stay unacknowledged meanwhile, so the broker delivers others only as fast.
            if (left := self._not_before[way] - time.monotonic()) > 0:
                self.jobs.later(max(left, 0.05), partial(self._after_move, way, []))
                return
            count = min(count, ROUND_AT_ONCE, len(self._leaving[way]))
            self._not_before[way] = time.monotonic() + count / ROUND_PER_SECOND
        calls, self._leaving[way] = self._leaving[way][:count], self._leaving[way][count:]
        move = self.broker.add if way == "backlog" else self.broker.send_back
        then, else_ = partial(self._after_move, way, calls), partial(self._take_back, way, calls)
        self.jobs.run(partial(move, calls), then, else_)

    def _after_move(self, way: Way, calls: Sequence[Call], _: object = None) -> None:
        self._is_moving = False
        self.broker.settle(calls)
        if way == "backlog":
            for backlog in {call.backlog for call in calls}:
                self.backlogs.add(backlog)
                self._unmade.discard(backlog)
                self.fetcher.fetch_soon(backlog)
        self._move_next()

    def _take_back(self, way: Way, calls: Sequence[Call], error: Exception) -> None:
        """Have Celery receive the calls again that the broker has refused, or would refuse."""
        self._note_refusal("backlog" if way == "backlog" else "queue", error)
        calls, self._leaving[way] = [*calls, *self._leaving[way]], []
        self._is_moving = False
        self._consumer.call_soon(self._receive_again, calls)
        self._move_next()

    def _receive_again(self, calls: Sequence[Call]) -> None:
        if self.jobs.is_over:
            return
        for call in calls:  # the broker may have taken a copy all the same
            call.message.headers.update(call.as_redelivered().new_headers)
            self._consumer.task_consumer.on_message(call.message)

    def _note_refusal(self, way: Way, error: Exception) -> None:
        logger.debug("Could not move waiting calls through the broker: %r", error)
        self._not_before[way] = max(self._not_before[way], time.monotonic() + UNTRIED_FOR)
        if way == "backlog":
            self._refusal = str(error) or repr(error)

    def _warn_once(self, queue: str) -> None:
        if queue in self._warned:
            return
        self._warned.add(queue)
        reason = "backlogs are not supported on this broker or this kind of queue"
        if self._refusal:
            reason = f"the broker refused it ({self._refusal})"
        elif self._listed[queue]:
            reason = f"{len(self._listed[queue])} other locks already have one"
        logger.warning(
            "Could not create a backlog for waiting calls in queue %s, because %s. Calls that do "
            "not fit in this worker will be requeued repeatedly, which delays other tasks. Route "
            "the task to its own queue",
            queue,
            reason,
        )

    def move_with_next(self, call: Call, as_call: Callable[[Any], Call | None]) -> None:
        """Move a call that has just come to its backlog, and those behind it: see ``sweep``."""
        if self._is_sweeping:
            self.move([call], "backlog")
            return
        self._is_sweeping = True
        try:
            self.move([call], "backlog")
            self.broker.sweep(call, as_call)
        finally:
            self._is_sweeping = False
        self._move_next()

    def renew(self, message: Any) -> bool:
        """See :meth:`Broker.renew`."""
        try:
            is_renewed = self.broker.renew(message)
        except Exception as error:
            self.jobs.refusals.log(error, "renew")
            self._note_refusal("queue", error)
            return False
        self.jobs.refusals.note_success("renew")
        return is_renewed

    def if_empty(self, queues: Collection[str], then: Callable[[list[str]], None]) -> None:
        """Call ``then`` with those of the queues in which no message waits, if that is known."""

        def find() -> list[str]:
            return [queue for queue in queues if not self.broker.length(queue)]

        self.ask(find, lambda empty: then(empty or []))

    def ask(self, job: Callable[[], Any], then: Callable[[Any], None]) -> None:
        """Call the broker, and pass its answer to ``then``, or ``None`` if it refuses."""

        def else_(error: Exception) -> None:
            self._note_refusal("queue", error)
            then(None)

        self.jobs.run(job, then, else_)

    def hurry(self) -> None:
        """Move all calls that are about to leave, also those that were to go slowly."""
        self._leaving["queue"] += self._leaving["round"]
        self._leaving["round"], self._is_moving = [], False
        self._move_next()

    # --- which backlogs there are ---

    def _poll(self) -> None:
        """Celery's timer: learn which backlogs there are, and keep their calls there."""

        def then(found: dict[Backlog, bool]) -> None:
            if self._look_every > POLL_INTERVAL:  # the last look has failed
                self._look_every, self._not_before["backlog"] = POLL_INTERVAL, 0.0
            self._fetch_from(found)
            self.jobs.later(POLL_INTERVAL + len(found) / POLLED_PER_SECOND, self._poll)

        def else_(error: Exception) -> None:
            if not isinstance(error, TimeoutError):  # many workers may want to read the list
                self._note_refusal("backlog", error)
            # Known backlogs are renewed only by a look. Otherwise, spare the broker's log.
            longest = UNTRIED_FOR / 3 if self.backlogs else LONGEST_BACKOFF
            self._look_every = min(2 * self._look_every, longest)
            self.jobs.later(self._look_every, self._poll)

        self.jobs.run(partial(self.broker.look_after, self.queues(), BLOCKS_FOR), then, else_)

    def _begin_with(self, found: dict[Backlog, bool]) -> None:
        """Like :meth:`_fetch_from`, when the worker begins to consume a queue."""
        self._fetch_from(found)
        if self.backlogs:
            self.fetcher.let_queues_go_first()

    def _fetch_from(self, found: dict[Backlog, bool]) -> None:
        self._note_backlogs(found)
        for backlog in self.backlogs:
            self.fetcher.fetch_soon(backlog)

    def _note_backlogs(self, found: dict[Backlog, bool]) -> None:
        before, self.backlogs = self.backlogs, {backlog for backlog in found if found[backlog]}
        leaving = {call.backlog for call in self._leaving["backlog"]}
        self._unmade = leaving - self.backlogs
        self.backlogs |= leaving
        self._listed.clear()
        for backlog in self.backlogs.union(found):
            self._listed[backlog.queue].add(backlog)
        empty = (before | self._emptied) - self.backlogs
        self._emptied = set(filter(self.broker.has_fetched, empty))
        for backlog in empty - self._emptied:
            self.broker.stop_fetching(backlog)

    def join_queue(self) -> None:
        """Find the backlogs of an added queue now, so that none of its messages passes them."""
        if self.has_backlogs:
            self.broker.finish_receiving()  # only the next request to Redis names that queue
            look = partial(self.broker.look_after, self.queues(), BLOCKS_FOR)
            self.jobs.run(look, self._begin_with, partial(self._note_refusal, "backlog"))
            self.jobs.wait(POLL_INTERVAL)

    def leave_queue(self, queue: str) -> None:
        """Forget the backlogs of a queue that the worker does not consume any more."""
        for backlog in [
            backlog for backlog in self.backlogs | self._emptied if backlog.queue == queue
        ]:
            self.backlogs.discard(backlog)
            self.broker.stop_fetching(backlog)
