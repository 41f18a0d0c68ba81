"""When a worker fetches calls from backlogs, and how many.

As a rule it has a few calls of each backlog. If these do not all fit into its memory, or into what
the broker allows for a connection, then the backlogs that need more than their share take turns.
"""

from __future__ import annotations

import time
from collections import OrderedDict
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial
from typing import Any

from celery.worker import state

from ...app.locked_tasks import tasks_that_lock
from ...locking.keys import lock_name_of
from ...locking.stores.terms import UNLIMITED
from ..brokers.base import Backlog
from ..brokers.prefetch import pool_size
from .jobs import BLOCKS_FOR, BrokerJobs

#: Seconds for which the main loop does other work before a fetch.
NEXT_FETCH_AFTER = 0.002
#: How often a worker puts off its first fetch when it begins to consume a queue, so that the calls
#: which the last worker has left in that queue come first.
PUT_OFF_TIMES = 5
#: Seconds each time. One longer delay could pass while the main loop is blocked, and reads nothing.
PUT_OFF_FOR = 0.05
#: How many calls a worker fetches from one backlog for each of its slots. All wait equally long, so
#: each worker's share of the runs is its share of the slots.
FETCHED_PER_SLOT = 4
#: If they wait here for less than so many seconds, it fetches a batch. All workers see the same
#: wait, so their shares stay as they are.
SHORT_WAIT = 2.0
#: How many calls a batch has at most for each slot.
MOST_PER_SLOT = 32
#: About how many calls a worker has at most from all backlogs together.
MOST_FETCHED = 10_000
#: The same for the bytes of their bodies.
MOST_FETCHED_BYTES = 8_000_000
#: Seconds between two looks for turns that are over.
POLL_INTERVAL = 0.25
#: For how many looks a turn lasts while a slot is free, which another lock might use. Not by the
#: clock, because a call cannot start while a body blocks the main loop.
SHORT_TURN = 8
#: The same while no slot is free.
LONG_TURN = 120


@dataclass
class _Turn:
    """The time in which a worker fetches from one backlog, up to ``window`` calls."""

    window: int
    #: How many looks it has lasted since its first call came. If none comes, the backlog is empty,
    #: and is forgotten.
    looks: int | None = None
    per_slot: int = FETCHED_PER_SLOT


class Fetcher:
    """Keeps a few calls of each backlog in one worker. Only its main loop may call it.

    Args:
        consumer: Celery's consumer.
        jobs: Has the broker, and the timers.
        most: How many calls to fetch from all backlogs together.
        backlogs: Returns the backlogs that have calls.
        give_back: Returns the parked calls that came from a backlog to its front.

    Attributes:
        sizes: Backlog → the bytes of the largest of its calls that this worker has seen.
    """

    def __init__(
        self,
        consumer: Any,
        jobs: BrokerJobs,
        most: int,
        backlogs: Callable[[], Collection[Backlog]],
        give_back: Callable[[Backlog], None],
    ) -> None:
        self._consumer = consumer
        self._jobs = jobs
        self._most = most
        self._backlogs = backlogs
        self._give_back = give_back
        self.sizes: dict[Backlog, int] = {}
        self._due: set[Backlog] = set()
        self._turns: dict[Backlog, _Turn] = {}
        #: The turns that need more than their share → their part of the room.
        self._large: dict[Backlog, float] = {}
        #: The backlogs that wait for a turn, in order.
        self._waiting: OrderedDict[Backlog, None] = OrderedDict()
        self._delays_left = 0
        self._is_looking = False
        #: Lock name → its limit, for the tasks with ``acks_late``.
        self._late_limits = _late_limits(consumer.app) if most > 0 else {}

    def fetch_soon(self, backlog: Backlog, seconds: float = NEXT_FETCH_AFTER) -> None:
        """Fetch from a backlog in a moment, if this worker has only few of its calls."""
        if not self._due:
            self._jobs.later(seconds, self._fetch)
        self._due.add(backlog)

    def fetch_batch(self, backlog: Backlog, waited: float, parked: int) -> None:
        """Note that the lock has left this worker, where so many runs are still parked for it.

        Only now is there time for a batch. Receiving it takes as long as several short tasks, and
        the lock would be idle meanwhile if its next run were here. The last one was here for
        ``waited`` seconds.
        """
        turn = self._turns.get(backlog)
        if turn and 0 < waited < SHORT_WAIT and parked <= FETCHED_PER_SLOT * self._slots:
            turn.per_slot = min(int(FETCHED_PER_SLOT * SHORT_WAIT / waited), MOST_PER_SLOT)
            self.fetch_soon(backlog)

    def note_start(self, backlog: Backlog, message: Any) -> None:
        """Note that a call from this backlog has started here, so this is no time for a batch."""
        if turn := self._turns.get(backlog):
            turn.per_slot = FETCHED_PER_SLOT
        self._jobs.broker.forget(message)  # its ack may come much later

    def note_size(self, backlog: Backlog, size: int) -> None:
        """Note the bytes of a call that was moved to a backlog, or fetched from it."""
        if size > self.sizes.get(backlog, -1):
            self.sizes[backlog] = size
            self.fetch_soon(backlog)  # its window may be too wide

    def forget(self, backlog: Backlog) -> None:
        """Fetch no more from a backlog that is empty, or whose queue the worker has left."""
        self._end_turn(backlog, is_early=False)
        self.sizes.pop(backlog, None)

    def let_queues_go_first(self) -> None:
        """Fetch nothing for a moment, because the worker has begun to consume a queue."""
        self._delays_left = PUT_OFF_TIMES

    def _fetch(self) -> None:
        """Celery's timer."""
        if self._delays_left:
            self._delays_left -= 1
            self._jobs.later(PUT_OFF_FOR, self._fetch)
            return
        backlogs = self._backlogs()
        due, self._due = self._due, set()
        is_consumed = self._consumer.task_consumer.consuming_from
        give_up_at = time.monotonic() + BLOCKS_FOR

        def serve(backlog: Backlog) -> bool:
            is_wanted = not self._jobs.is_stopping and backlog in backlogs
            if not is_wanted or not is_consumed(backlog.queue):
                self._waiting.pop(backlog, None)
                return True
            if time.monotonic() > give_up_at:
                self.fetch_soon(backlog)
                return False
            return self._fetch_from(backlog, len(backlogs))

        for backlog in due:
            serve(backlog)
        while self._waiting and serve(next(iter(self._waiting))):
            pass
        if self._waiting and not self._is_looking:
            self._is_looking = True
            self._jobs.later(POLL_INTERVAL, self._end_turns)
        # Celery has dropped the calls that were revoked or had expired. Only their acknowledgements
        # make room for the next ones.
        self._jobs.wake_loop()

    def _fetch_from(self, backlog: Backlog, count: int) -> bool:
        """Fetch from one of so many backlogs. False if it has to wait for its turn."""
        count = max(count, len(self._turns) + 1)  # some are empty, but their last calls are here
        window = self._window(backlog, count)
        if turn := self._turns.get(backlog):
            turn.window = max(turn.window, window)
            is_large = self._weigh(backlog, count)
            if is_large and turn.window > window and sum(self._large.values()) > 1:
                self._end_turn(backlog)  # it began when less was known, or there was more room
        if backlog not in self._turns:
            self._waiting[backlog] = None
            if backlog not in self.sizes:  # most turn out to be small, and need no turn
                self._waiting.move_to_end(backlog, last=False)
            if not self._begin_turn(backlog, window, count):
                return False
        # Room comes when a run starts. Fetch at once then, to be done before its lock is released.
        on_room = partial(self.fetch_soon, backlog, 0)
        on_call = partial(self._note_call, backlog)
        try:
            if self._jobs.broker.fetch(backlog, window, on_room, on_call):
                self.fetch_soon(backlog)
            self._jobs.refusals.note_success(backlog)
        except Exception as error:  # noqa: BLE001 -- the next look tries again
            self._jobs.refusals.log(error, backlog)
        return True

    def _note_call(self, backlog: Backlog, size: int) -> None:
        self.note_size(backlog, size)
        if turn := self._turns.get(backlog):
            turn.looks = turn.looks or 0

    # --- how much room a backlog gets ---

    @property
    def _slots(self) -> int:
        # With --autoscale, the pool grows only when runs come.
        return max(1, self._consumer.controller.max_concurrency or pool_size(self._consumer))

    def _room_for(self, backlog: Backlog) -> int:
        """How many calls like those of this backlog fit: at least what a plain worker fetches."""
        fitting = MOST_FETCHED_BYTES // max(1, self.sizes.get(backlog, 0))
        return min(self._most, max(fitting, self._consumer.initial_prefetch_count, 1))

    def _window(self, backlog: Backlog, count: int) -> int:
        """How many calls to have of one of so many backlogs."""
        per_slot = self._turns[backlog].per_slot if backlog in self._turns else FETCHED_PER_SLOT
        # A quarter, because it still has what it has fetched while there were fewer backlogs.
        window = min(per_slot * self._slots, self._room_for(backlog) // 4 // count)
        # With late acks, the calls that run count too.
        running = min(self._late_limits.get(lock_name_of(backlog.key), 0), self._slots)
        return max(window, running + 1)

    def _load(self, backlog: Backlog, window: int) -> float:
        """The part of the room that a turn takes. Calls may be large until one has been seen."""
        unknown = 0.0 if backlog in self.sizes else 0.25
        return max(window / self._room_for(backlog), 1 / self._jobs.broker.most_fetching, unknown)

    def _weigh(self, backlog: Backlog, count: int) -> bool:
        """Note and return whether a turn needs more than its share, among so many backlogs."""
        self._large.pop(backlog, None)
        if (load := self._load(backlog, self._turns[backlog].window)) > 1 / count:
            self._large[backlog] = load
        return backlog in self._large

    # --- turns ---

    def _begin_turn(self, backlog: Backlog, window: int, count: int) -> bool:
        if len(self._turns) >= self._jobs.broker.most_fetching:
            return False
        if (load := self._load(backlog, window)) > 1 / count:
            is_next = next(iter(self._waiting)) == backlog
            is_too_much = self._large and sum(self._large.values()) + load > 1
            if not is_next or is_too_much:
                return False
            self._large[backlog] = load
        del self._waiting[backlog]
        self._turns[backlog] = _Turn(window)
        return True

    def _end_turn(self, backlog: Backlog, is_early: bool = True) -> None:
        self._large.pop(backlog, None)
        self._turns.pop(backlog, None)
        self._jobs.broker.stop_fetching(backlog, refuses=is_early)
        if is_early:
            self._give_back(backlog)

    def _end_turns(self) -> None:
        """Celery's timer: make room for the backlogs that wait."""
        self._is_looking = False
        if not self._waiting:
            return
        count = max(len(self._backlogs()), len(self._turns) + 1)
        lasts = SHORT_TURN if len(state.reserved_requests) < self._slots else LONG_TURN
        for backlog, turn in list(self._turns.items()):
            if turn.looks is None or not self._weigh(backlog, count):
                continue
            turn.looks += 1
            if turn.looks > lasts or not self._jobs.broker.has_fetched(backlog):
                self._end_turn(backlog)
        self.fetch_soon(next(iter(self._waiting)))


def _late_limits(app: Any) -> dict[str, int]:
    options = (task._singleton_options for task in tasks_that_lock(app) if task.acks_late)
    limits = ((UNLIMITED if o.terms_per_call else o.terms.limit, o.lock_name) for o in options)
    return {name: limit for limit, name in sorted(limits)}
