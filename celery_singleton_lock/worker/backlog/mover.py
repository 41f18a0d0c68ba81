"""How a worker's main process moves waiting calls to the broker, and fetches them from backlogs.

A call that leaves stays unacknowledged until the broker has its next message. If the broker refuses
that, Celery receives the call once more, and the worker does without such moves for a while.
"""

from __future__ import annotations

import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Any, Literal

from ...app.background import BackgroundJobs
from ...escaping import logger_of
from ...locking.keys import name_and_digest
from ...messages.requeueing import UNTRIED_FOR
from ..brokers.prefetch import slots_of
from ..forks import without_forks
from ..startup_warnings import tasks_that_lock
from . import broker_of
from .broker import MOVED_AT_ONCE, Backlog, Call, fetched_from

logger = logger_of(__name__)

#: Where a call goes: to its backlog, to the end of its queue, or there slowly.
Way = Literal["backlog", "queue", "round"]

#: Seconds between two looks at the broker's backlogs, and how many backlogs add one more second.
LOOK_EVERY, LOOKED_AT_PER_SECOND = 2.0, 200
#: Seconds between two looks at most, if the broker refuses them.
LONGEST_BACKOFF = 300.0
#: Seconds for which one look may block the main loop to renew backlogs.
RENEWS_FOR = 0.2
#: Seconds before the first fetch. Calls that the last worker has left in the queue come first.
FIRST_FETCH_AFTER = 0.25
#: Seconds from the start of a run to the fetch of another, which must not delay that start.
NEXT_FETCH_AFTER = 0.002
#: How many calls a worker fetches from one backlog for each of its slots. All wait equally long, so
#: each worker's share of the runs is its share of the slots.
FETCHED_PER_SLOT = 4
#: About how many it has from all backlogs together at most.
MOST_FETCHED = 10_000
#: How many calls go round their queue per second, and in one step. More would keep a core busy.
ROUND_PER_SECOND, ROUND_AT_ONCE = 100, 20
#: A worker that stops puts backlogs of up to so many calls in all back into their queue.
RETURNED_AT_STOP = 1000
#: Seconds that a worker which stops waits for the broker.
STOPS_WITHIN = 2.0
#: Seconds that it then waits if it has acknowledged many calls. While a quorum queue is behind,
#: RabbitMQ keeps acknowledgements in the channel, and loses them if that closes.
ACKS_TAKE = 0.3


class Mover:
    """The moves of one worker during one connection to the broker. Only its main loop may call it.

    Args:
        consumer: Celery's consumer, which is connected, and does not consume yet.
        in_loop: Has a function called in the main loop. Any thread may use it.
        most_fetched: How many calls to fetch from all backlogs together; 0 to use no backlogs.

    Attributes:
        backlogs: The backlogs of this worker's queues that have calls, as far as it knows.
    """

    def __init__(
        self, consumer: Any, in_loop: Callable[[Callable[[], None]], None], most_fetched: int
    ) -> None:
        self._consumer, self._in_loop = consumer, in_loop
        self.broker = broker_of(consumer.app, consumer.connection)
        self.backlogs: set[Backlog] = set()
        #: Those that the broker may not have yet. A fetch would make RabbitMQ close the channel.
        self._unmade: set[Backlog] = set()
        #: Queue → how many backlogs the broker lists for it, empty ones included.
        self._listed: Counter[str] = Counter()
        self._leaving: dict[Way, list[Call]] = {"backlog": [], "queue": [], "round": []}
        #: Way → before when no call may take it, and why the broker has last refused it.
        self._not_before: dict[Way, float] = dict.fromkeys(self._leaving, 0.0)
        self._refusal = ""
        #: The thread outlasts the connection, and so does what the worker has warned of.
        self._thread = vars(consumer).setdefault("singleton_broker_jobs", BackgroundJobs())
        self._warned: set[str] = vars(consumer).setdefault("singleton_without_backlog", set())
        #: What the main loop has to do because a job in the thread has ended.
        self._results: deque[Callable[[], None]] = deque()
        self._to_fetch: set[Backlog] = set()
        self._is_moving = self._is_sweeping = self._is_fetching = self._is_over = False
        self._settled = 0
        self._stop_by: float | None = None
        self._look_every = LOOK_EVERY
        self._most_fetched = most_fetched
        #: Lock name → its limit, for the tasks with ``acks_late``.
        self._late_limits = _late_limits(consumer.app) if most_fetched > 0 else {}
        self._has_backlogs = most_fetched > 0 and self.broker.most_backlogs > 0
        self.broker.start(consumer, self._has_backlogs)
        if self._has_backlogs:
            # At once, so that no new call passes a backlog. And without a time limit, or kombu
            # would restore what no worker has renewed for long, one message after the other.
            try:
                self._note_counts(self.broker.look_after(self._queues(), float("inf")))
            except Exception as error:
                self._note_refusal("backlog", error)
            self._later(FIRST_FETCH_AFTER, self._look)

    def _later(self, seconds: float, call: Callable[[], None]) -> None:
        self._consumer.timer.call_after(seconds, lambda: None if self._is_over else call())

    def _queues(self) -> list[str]:
        names = (queue.name for queue in self._consumer.task_consumer.queues)
        return list(filter(self.broker.allows_backlogs, names))

    def _run(
        self, job: Callable[[], Any], then: Callable[[Any], None], else_: Callable[[Any], None]
    ) -> None:
        """Call the broker. Pass its answer to ``then``, or an error to ``else_``, in the loop."""

        def run() -> None:
            try:
                self._results.append(partial(then, job()))
            except Exception as error:  # whatever the broker's client raises
                self._results.append(partial(else_, error))
                self.broker.close()

        def run_in_thread() -> None:
            with without_forks():
                run()
            if self._stop_by is None:
                self._in_loop(self._finish)

        if not self.broker.needs_thread:
            run()
        elif self._stop_by is not None:  # the main loop has ended
            self._thread.run(run_in_thread).wait(max(0.0, self._stop_by - time.monotonic()))
        else:
            self._thread.run(run_in_thread)
            return
        self._finish()

    def _finish(self) -> None:
        while self._results and not self._is_over:
            self._results.popleft()()

    # --- calls leave ---

    def takes(self, backlog: Backlog, is_long: bool = True) -> bool:
        """Whether a call can go to this backlog now. Half of all are left for long lines."""
        if not self._has_backlogs:
            return False
        if time.monotonic() < self._not_before["backlog"]:
            self._warn_once(backlog.queue)
            return False
        if backlog in self.backlogs:
            return True
        is_consumed = self._consumer.task_consumer.consuming_from(backlog.queue)
        has_room = self._listed[backlog.queue] < self.broker.most_backlogs / (1 if is_long else 2)
        has_room &= len(self.backlogs) < self._most_fetched / 2
        return bool(is_consumed and has_room and self.broker.allows_backlogs(backlog.queue))

    @property
    def can_send_back(self) -> bool:
        """Whether a call can go to its queue now."""
        return time.monotonic() >= self._not_before["queue"]

    def move(self, calls: Sequence[Call], way: Way) -> None:
        """Move calls to the broker, now or in a moment."""
        for backlog in {call.backlog for call in calls}:
            if way == "round":
                self._warn_once(backlog.queue)
            elif way == "backlog" and backlog not in self.backlogs:
                self.backlogs.add(backlog)
                self._unmade.add(backlog)
                self._listed[backlog.queue] += 1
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
                self._later(max(left, 0.05), partial(self._after_move, way, []))
                return
            count = min(count, ROUND_AT_ONCE, len(self._leaving[way]))
            self._not_before[way] = time.monotonic() + count / ROUND_PER_SECOND
        calls, self._leaving[way] = self._leaving[way][:count], self._leaving[way][count:]
        move = self.broker.add if way == "backlog" else self.broker.send_back
        then, else_ = partial(self._after_move, way, calls), partial(self._take_back, way, calls)
        self._run(partial(move, calls), then, else_)

    def _after_move(self, way: Way, calls: Sequence[Call], _: object = None) -> None:
        self._is_moving = False
        self.broker.settle(calls)
        self._settled += len(calls)
        if way == "backlog":
            for backlog in {call.backlog for call in calls}:
                self.backlogs.add(backlog)
                self._unmade.discard(backlog)
                self.fetch_soon(backlog)
        self._move_next()

    def _take_back(self, way: Way, calls: Sequence[Call], error: Exception) -> None:
        """Have Celery receive the calls again that the broker has refused, or would refuse."""
        self._note_refusal("backlog" if way == "backlog" else "queue", error)
        calls, self._leaving[way] = [*calls, *self._leaving[way]], []
        self._is_moving = False
        self._consumer.call_soon(self._receive_again, calls)
        self._move_next()

    def _receive_again(self, calls: Sequence[Call]) -> None:
        for call in () if self._is_over else calls:  # the broker may have taken a copy all the same
            call.message.headers.update(call.as_redelivered().new_headers)
            self._consumer.task_consumer.on_message(call.message)

    def _note_refusal(self, way: Way, error: Exception) -> None:
        logger.debug("Could not use the broker for waiting calls: %r", error)
        self._not_before[way] = max(self._not_before[way], time.monotonic() + UNTRIED_FOR)
        if way == "backlog":
            self._refusal = str(error) or repr(error)

    def _warn_once(self, queue: str) -> None:
        if queue in self._warned:
            return
        self._warned.add(queue)
        reason = "this broker, or this kind of queue, cannot have one"
        if self._refusal:
            reason = f"the broker has refused ({self._refusal})"
        elif self._listed[queue]:
            reason = f"{self._listed[queue]} other locks have one already"
        logger.warning(
            "Calls that wait for a lock get no backlog in queue %s, because %s. What this worker "
            "cannot park goes round the queue slowly, and delays other tasks. Give the task a "
            "queue of its own",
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
            return self.broker.renew(message)
        except Exception as error:
            self._note_refusal("queue", error)
            return False

    def if_empty(self, queues: Collection[str], then: Callable[[list[str]], None]) -> None:
        """Call ``then`` with those of the queues in which no message waits."""

        def find() -> list[str]:
            return [queue for queue in queues if not self.broker.length(queue)]

        self._run(find, then, partial(self._note_refusal, "queue"))

    # --- calls come ---

    def _look(self) -> None:
        """Celery's timer: learn which backlogs there are, and keep their calls there."""

        def then(counts: dict[Backlog, int]) -> None:
            if self._look_every > LOOK_EVERY:  # the last look has failed
                self._look_every, self._not_before["backlog"] = LOOK_EVERY, 0.0
            self._note_counts(counts)
            for backlog in self.backlogs:
                self.fetch_soon(backlog)
            self._later(LOOK_EVERY + len(counts) / LOOKED_AT_PER_SECOND, self._look)

        def else_(error: Exception) -> None:
            if not isinstance(error, TimeoutError):  # many workers may want to read the list
                self._note_refusal("backlog", error)
            # Known backlogs are renewed only by a look. Otherwise, spare the broker's log.
            longest = UNTRIED_FOR / 3 if self.backlogs else LONGEST_BACKOFF
            self._look_every = min(2 * self._look_every, longest)
            self._later(self._look_every, self._look)

        self._run(partial(self.broker.look_after, self._queues(), RENEWS_FOR), then, else_)

    def _note_counts(self, counts: dict[Backlog, int]) -> None:
        before, self.backlogs = self.backlogs, {each for each in counts if counts[each]}
        leaving = {call.backlog for call in self._leaving["backlog"]}
        self._unmade = leaving - self.backlogs
        self.backlogs |= leaving
        self._listed = Counter(backlog.queue for backlog in self.backlogs.union(counts))
        for backlog in before - self.backlogs:
            self.broker.stop_fetching(backlog)

    def fetch_soon(self, backlog: Backlog) -> None:
        """Fetch from a backlog in a moment, if this worker has only few of its calls."""
        if not self._to_fetch:
            self._later(NEXT_FETCH_AFTER, self._fetch)
        self._to_fetch.add(backlog)

    def _fetch(self) -> None:
        """Celery's timer. With gevent, the next one can be due while this one waits for Redis."""
        if self._is_fetching:
            self._later(NEXT_FETCH_AFTER, self._fetch)
            return
        self._is_fetching = True
        # With --autoscale, the pool grows only when runs come.
        slots = max(1, self._consumer.controller.max_concurrency or slots_of(self._consumer))
        # A quarter, because it still has what it has fetched while there were fewer backlogs.
        share = max(1, self._most_fetched // 4 // max(1, len(self.backlogs)))
        window = min(FETCHED_PER_SLOT * slots, share)
        backlogs, self._to_fetch = list(self._to_fetch & (self.backlogs - self._unmade)), set()
        is_consumed = self._consumer.task_consumer.consuming_from
        give_up_at = time.monotonic() + RENEWS_FOR
        for backlog in backlogs:
            if self._stop_by is not None or not is_consumed(backlog.queue):
                continue
            try:
                # Again after a fetch, because Celery may have dropped all of them as revoked.
                is_late = time.monotonic() > give_up_at
                if is_late or self.broker.fetch(backlog, max(window, self._seats(backlog, slots))):
                    self.fetch_soon(backlog)
            except Exception as error:  # the next look tries again
                logger.debug("Could not fetch from a backlog: %r", error)
        self._is_fetching = False

    def _seats(self, backlog: Backlog, slots: int) -> int:
        """How many calls can run here at once, and one more. With late acks, they all count."""
        return min(self._late_limits.get(name_and_digest(backlog.key)[0], 0), slots) + 1

    # --- the worker gives up a queue, or stops ---

    def leave_queue(self, queue: str, calls: Sequence[Call]) -> None:
        """Hand back the parked calls of a queue that the worker does not consume any more."""
        for backlog in [each for each in self.backlogs if each.queue == queue]:
            self.backlogs.remove(backlog)
            self.broker.stop_fetching(backlog)
        self.broker.hand_back(calls)

    def stop(self, parked: Callable[[], list[Call]]) -> None:
        """Hand back all waiting calls, because the worker stops. Its main loop has ended.

        Args:
            parked: Takes the parked calls out of their lines, and returns them in order.
        """
        self._stop_by, settled_before = time.monotonic() + STOPS_WITHIN, self._settled
        self.broker.stop_consuming()
        self._leaving["queue"] += self._leaving["round"]
        self._leaving["round"], self._is_moving = [], False
        self._move_next()
        empty: list[str] = []
        if self._has_backlogs:
            self.if_empty(self._queues(), empty.extend)  # which also waits for the last move
        calls, sent, handed_back = parked(), list[Call](), list[Call]()
        for call in calls:
            # RabbitMQ hands back a message as it came: without its place, or to its backlog, where
            # no autoscaler sees it. A new message takes longer, and goes to the end of the queue.
            is_worth_it = len(calls) <= RETURNED_AT_STOP or fetched_from(call.message)
            is_sent = is_worth_it and call.backlog.queue in empty and not self.broker.is_sorted
            (sent if is_sent else handed_back).append(call)
        self.broker.hand_back(handed_back)
        self.move(sent, "queue")
        if self._settled > settled_before + 16 and self.broker.needs_thread:
            time.sleep(ACKS_TAKE)
        if empty:
            fill = partial(self._fill, empty, {call.backlog.queue for call in calls})
            self._run(fill, lambda _: None, partial(self._note_refusal, "queue"))

    def _fill(self, queues: Collection[str], not_empty: set[str]) -> None:
        """Put small backlogs back into their empty queues, and one call of a large one.

        So an autoscaler that has stopped the last worker sees that there is work left.
        """
        counts = {each: count for each, count in self.broker.counts(queues).items() if count}
        is_small = sum(counts.values()) <= RETURNED_AT_STOP
        for backlog in counts:
            if is_small and not self.broker.is_attended(backlog):
                # Not until it is empty: other workers may move the calls back meanwhile.
                for _ in range(0, counts[backlog], MOVED_AT_ONCE):
                    self.broker.requeue(backlog)
            elif backlog.queue not in not_empty and self.broker.requeue(backlog, 1):
                not_empty.add(backlog.queue)

    def close(self) -> None:
        """Do nothing more. The broker delivers again what was about to leave."""
        self._is_over = True
        if self.broker.needs_thread:
            self._thread.run(self.broker.close)


def _late_limits(app: Any) -> dict[str, int]:
    options = (task._singleton_options for task in tasks_that_lock(app) if task.acks_late)
    return {each.lock_name: each.lock_limit for each in sorted(options, key=lambda o: o.lock_limit)}
