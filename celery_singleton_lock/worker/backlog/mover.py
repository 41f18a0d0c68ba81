"""How a worker's main process moves waiting calls to the broker, and learns which backlogs exist.

A call that leaves stays unacknowledged until the broker has its next message. If the broker refuses
that, Celery receives the call once more, and the worker does without such moves for a while.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Sequence
from functools import partial
from itertools import chain
from typing import Any, Literal

from ...celery_glue.state import StateKey
from ...messages.requeueing import UNTRIED_FOR
from ...options.names import setting_name
from ...text.loggers import get_logger
from ..brokers.base import MOVED_AT_ONCE, Backlog, BacklogRefusedError, Call, body_size, first_step
from ..brokers.prefetch import FLOOD_QUOTA
from .fetcher import Fetcher
from .jobs import BLOCKS_FOR, BrokerJobs

logger = get_logger(__name__)

#: Where a call goes: to its backlog, to the end of its queue, or there slowly.
Way = Literal["backlog", "queue", "round"]

#: Seconds between two looks at the broker's backlogs.
POLL_INTERVAL = 2.0
#: So many backlogs add one more second to that.
POLLED_PER_SECOND = 200
#: Seconds between two looks at most, if the broker refuses them.
LONGEST_BACKOFF = 300.0
#: How many calls go round their queue per second. More would keep a core busy.
ROUND_PER_SECOND = 100
#: Likewise for their bytes. A large call then stays for about a second, and can get its lock.
ROUND_BYTES_PER_SECOND = 10_000_000
#: How many calls go round in one step.
ROUND_AT_ONCE = 20

#: Of a consumer: the queues that it has warned of.
_WARNED_QUEUES = StateKey[set[str]](set)


class Mover:
    """The moves of one worker during one connection to the broker. Only its main loop may call it.

    Args:
        consumer: Celery's consumer, which is connected, and does not consume yet.
        in_loop: Has a function called in the main loop. Any thread may use it.
        most_fetched: How many calls to fetch from all backlogs together; 0 to use no backlogs.
        give_back: See :class:`Fetcher`.

    Attributes:
        backlogs: The backlogs of this worker's queues that have calls, as far as it knows.
        has_backlogs: Whether this worker uses backlogs at all.
    """

    def __init__(
        self,
        consumer: Any,
        in_loop: Callable[[Callable[[], None]], None],
        most_fetched: int,
        give_back: Callable[[Backlog], None],
    ) -> None:
        self._consumer = consumer
        self._most_fetched = most_fetched
        self.jobs = BrokerJobs(consumer, in_loop)
        self.broker = self.jobs.broker
        self.backlogs: set[Backlog] = set()
        #: Those that are empty, but whose last calls this worker still has. They keep their window,
        #: or a line that grows slowly would get a new one at each look, and pile up here.
        self._emptied: set[Backlog] = set()
        #: Those that the broker may not have yet. A fetch would make RabbitMQ close the channel.
        self._unmade: set[Backlog] = set()
        #: The backlogs that count against the broker's limit, empty ones included.
        self._listed: set[Backlog] = set()
        self._leaving: dict[Way, list[Call]] = {"backlog": [], "queue": [], "round": []}
        #: Way → before when no call may take it, and why the broker has last refused it.
        self._not_before: dict[Way, float] = dict.fromkeys(self._leaving, 0.0)
        self._refusal = ""
        #: Before when no backlog may be created.
        self._none_new_before = 0.0
        self._warned = _WARNED_QUEUES.get(consumer)
        self._is_moving = False
        self._is_sweeping = False
        self._look_every = POLL_INTERVAL
        self.fetcher = Fetcher(consumer, self.jobs, most_fetched, self._fetchable, give_back)
        self.has_backlogs = most_fetched > 0 and self.broker.has_backlogs
        self.broker.start(consumer)
        if self.has_backlogs:
            # At once, so that no new call passes a backlog. And without a time limit, or kombu
            # would restore what no worker has renewed for long, one message after the other.
            try:
                self._begin_with(self.broker.look_after(self.queues(), float("inf")))
            except Exception as error:  # noqa: BLE001 -- whatever the broker's client raises
                self._note_refusal("backlog", error)
            self.jobs.later(POLL_INTERVAL, self._poll)

    def queues(self) -> list[str]:
        """The queues that this worker consumes, and that can have backlogs."""
        names = (queue.name for queue in self._consumer.task_consumer.queues)
        return list(filter(self.broker.allows_backlogs, names))

    @property
    def knows_backlogs(self) -> bool:
        """Whether there are any, as far as this worker knows. They may all be empty."""
        return bool(self._listed or self._emptied)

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
        if not (is_consumed and self.broker.allows_backlogs(backlog.queue)):
            return False
        most = self.broker.most_backlogs
        has_room = backlog in self._listed or len(self._listed) < (most if is_long else most / 2)
        if time.monotonic() < self._none_new_before:
            has_room = False
        if is_long and not has_room:
            self._warn_once(backlog.queue)
        return has_room and len(self.backlogs) < self._most_fetched / 2

    @property
    def is_behind(self) -> bool:
        """Whether so much waits to be moved that the worker should ask for no further messages."""
        count = sum(map(len, self._leaving.values()))
        return len(first_step(chain(*self._leaving.values()), FLOOD_QUOTA)) < count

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
                self._listed.add(backlog)
        self._leaving[way] += calls
        self._move_next()

    def _move_next(self) -> None:
        """Begin the next move. Calls that come meanwhile go together after it."""
        waits_for_sweep = self._is_sweeping and self.broker.needs_thread
        if self._is_moving or waits_for_sweep:
            return
        way = next((way for way, calls in self._leaving.items() if calls), None)
        if way is None:
            return
        self._is_moving = True
        most = MOVED_AT_ONCE if way == "backlog" else self.broker.sent_at_once
        calls = first_step(self._leaving[way], min(most, ROUND_AT_ONCE) if way == "round" else most)
        if way == "round":
            # They stay unacknowledged meanwhile, so the broker delivers others only as fast.
            if (left := self._not_before[way] - time.monotonic()) > 0:
                self.jobs.later(max(left, 0.05), partial(self._after_move, way, []))
                return
            size = sum(body_size(call.message) for call in calls)
            seconds = max(len(calls) / ROUND_PER_SECOND, size / ROUND_BYTES_PER_SECOND)
            self._not_before[way] = time.monotonic() + seconds
        del self._leaving[way][: len(calls)]
        move = self.broker.add if way == "backlog" else self.broker.send_back
        then = partial(self._after_move, way, calls)
        else_ = partial(self._take_back, way, calls)
        self.jobs.run(partial(move, calls), then, else_)

    def _after_move(self, way: Way, calls: Sequence[Call], _: object = None) -> None:
        self._is_moving = False
        self.broker.settle(calls)
        if way == "backlog":
            for call in calls:
                self.fetcher.note_size(call.backlog, body_size(call.message))
            for backlog in {call.backlog for call in calls}:
                self.backlogs.add(backlog)
                self._unmade.discard(backlog)
                self.fetcher.fetch_soon(backlog)
        self._move_next()

    def _take_back(self, way: Way, calls: Sequence[Call], error: Exception) -> None:
        """Have Celery receive the calls again that the broker has refused, or would refuse."""
        new = {call.backlog for call in calls} - self._fetchable()
        calls = [*calls, *self._leaving[way]]
        self._leaving[way] = []
        if new and isinstance(error, BacklogRefusedError):  # the other backlogs stay in use
            new |= self._unmade
            self._leaving[way] = [call for call in calls if call.backlog not in new]
            calls = [call for call in calls if call.backlog in new]
            self.backlogs -= new
            self._listed -= new
            self._unmade.clear()
            self._refusal = str(error)
            self._none_new_before = time.monotonic() + UNTRIED_FOR
            self._warn_once(calls[0].backlog.queue)
        else:
            self._note_refusal("backlog" if way == "backlog" else "queue", error)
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
        reason, remedy = self._why_no_backlog(queue)
        logger.warning(
            "Could not create a backlog for waiting calls in queue %s, because %s. Calls that do "
            "not fit in this worker will be requeued repeatedly, which delays other tasks. %s",
            queue,
            reason,
            remedy,
        )

    def _why_no_backlog(self, queue: str) -> tuple[str, str]:
        """The reason, and what the user can do about it."""
        app = self._consumer.app
        reroute = "Route the task to its own queue"
        setting = setting_name(app, "singleton_max_backlogs")
        refused_until = max(self._not_before["backlog"], self._none_new_before)
        if self._refusal and time.monotonic() < refused_until:
            lower = f"Lower {setting}, because a new worker needs a queue too"
            remedy = lower if "queue limit" in self._refusal else reroute
            return f"the broker refused it ({self._refusal})", remedy
        if not (self.broker.has_backlogs and self.broker.allows_backlogs(queue)):
            return "backlogs are not supported on this broker or this kind of queue", reroute
        if not self.has_backlogs:
            reason = 'no task of this app has on_conflict="wait", so its workers use no backlogs'
            return reason, "Set that on the task whose calls are waiting"
        if not self._consumer.task_consumer.consuming_from(queue):
            return "this worker no longer consumes that queue", "Start a worker that does"
        if len(self.backlogs) >= self._most_fetched / 2:
            if app.conf.get("worker_eta_task_limit"):
                reroute += ", or raise worker_eta_task_limit"
            return f"a worker cannot fetch from more than {len(self.backlogs)} backlogs", reroute
        if not self.broker.is_sorted and len(self._listed) >= self.broker.most_backlogs / 2:
            reroute += f", or raise {setting} from {self.broker.most_backlogs}"
        return "no more backlogs are allowed", reroute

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
        except Exception as error:  # noqa: BLE001 -- whatever the broker's client raises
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
        self._leaving["round"] = []
        self._is_moving = False
        self._move_next()

    # --- which backlogs there are ---

    def _poll(self) -> None:
        """Celery's timer: learn which backlogs there are, and keep their calls there."""

        def then(found: dict[Backlog, bool]) -> None:
            if self._look_every > POLL_INTERVAL:  # the last look has failed
                self._look_every = POLL_INTERVAL
                self._not_before["backlog"] = 0.0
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
        self._listed = self.backlogs.union(found)
        empty = (before | self._emptied) - self.backlogs
        self._emptied = set(filter(self.broker.has_fetched, empty))
        for backlog in empty - self._emptied:
            self.fetcher.forget(backlog)
        self.broker.tidy_up()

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
            self.fetcher.forget(backlog)
