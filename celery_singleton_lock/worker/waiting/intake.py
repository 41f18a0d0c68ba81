"""Whether a worker takes one more message from the broker for a run that it parks.

As a rule it does, by raising its prefetch count, or parked runs would keep other tasks from coming.
But while runs wait for a slot here, the worker needs no more. If it read on, it would take all that
an added worker could run. So runs that are parked then count against the prefetch count, like any
prefetched message, until the worker has a slot to spare.

The lines of such a worker stay short, although a million calls of their locks may block the queue.
So it also notices which locks come again and again. Their calls go to backlogs, where any worker
can fetch them.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any

from ..brokers.base import fetched_from
from ..brokers.prefetch import counts_per_consumer, raise_prefetch_count
from .in_pool import InPool
from .parked_runs import Waiter

#: Seconds for which a worker counts as busy after a lock had room for a run without a slot. That
#: bridges the time until the store wakes the next one.
BUSY_FOR = 0.25
#: Seconds between two looks at whether the worker is still busy.
POLL_INTERVAL = 0.05
#: A lock has a flood if more than so many of its runs are among the last ones that were parked
#: while the worker did not read on.
FLOOD_AFTER, FLOOD_AMONG = 16, 1000


class Intake:
    """Keeps one worker's prefetch count. Callers have the mutex of :class:`Parking`.

    Args:
        consumer: Celery's consumer.
        mutex: That mutex, for Celery's timer.
        in_pool: The runs that have gone to the pool.
        has_no_memory: Returns whether the parked runs are too large, and none can leave for now.

    Attributes:
        counted: Owner tokens of the parked runs for which the prefetch count is not raised yet.
    """

    def __init__(
        self,
        consumer: Any,
        mutex: AbstractContextManager[Any],
        in_pool: InPool,
        has_no_memory: Callable[[], bool],
    ) -> None:
        self._has_no_memory = has_no_memory
        self._consumer, self._mutex, self._in_pool = consumer, mutex, in_pool
        self.counted: set[str] = set()
        #: Owner tokens of the parked runs for which it is raised.
        self._raised: set[str] = set()
        #: How often Celery has lowered it after ``worker_eta_task_limit`` had refused to raise it.
        self._owed = 0
        #: The lock keys of the last runs that were parked while the worker did not read on.
        self._blocking: deque[str] = deque(maxlen=FLOOD_AMONG)
        self._needs_slot_to_read = counts_per_consumer(consumer)  # see PrefetchRotation
        self._is_looking = False

    def add(self, request: Any) -> None:
        """Note that a run is parked."""
        if fetched_from(request.message):
            return  # it does not count: see Broker.fetch()
        self.review()
        token, is_busy = request.delivery.owner_token, self._is_busy()
        if is_busy or (self._needs_slot_to_read and self._in_pool.free_slots <= 0):
            self._blocking.append(request.delivery.key)
        if not is_busy:
            self._raise(token)
            return
        self.counted.add(token)
        if not self._is_looking:
            self._is_looking = True
            self._consumer.timer.call_after(POLL_INTERVAL, self._poll)

    def takes_for_flood(self, key: str) -> bool:
        """Whether the lock of the run that was just parked has a flood. Then the count restarts."""
        blocking = self._blocking
        if not blocking or blocking[-1] != key or blocking.count(key) <= FLOOD_AFTER:
            return False
        self._blocking = deque((lock_key for lock_key in blocking if lock_key != key), FLOOD_AMONG)
        return True

    def remove(self, waiter: Waiter, goes_to_pool: bool) -> None:
        """Note that a run leaves its line. If it goes to the pool, Celery lowers the count."""
        was_raised = waiter.owner_token in self._raised
        self._raised.discard(waiter.owner_token)
        self.counted.discard(waiter.owner_token)
        if goes_to_pool and not was_raised:
            self._owed += not raise_prefetch_count(self._consumer.qos)
        elif was_raised and not goes_to_pool:
            self._consumer.qos.decrement_eventually()

    def review(self) -> None:
        """Raise the prefetch count for all parked runs, unless the worker is busy."""
        while self._owed and raise_prefetch_count(self._consumer.qos):
            self._owed -= 1
        if self.counted and not self._is_busy():
            while self.counted:
                self._raise(self.counted.pop())

    def _raise(self, owner_token: str) -> None:
        if raise_prefetch_count(self._consumer.qos):
            self._raised.add(owner_token)

    def _is_busy(self) -> bool:
        in_pool = self._in_pool
        if in_pool.free_slots < 0:
            if any(run.time_start is None for run in in_pool.without_slot.values()):
                in_pool.lacked_slot_at = time.monotonic()
            return True
        return time.monotonic() - in_pool.lacked_slot_at < BUSY_FOR or self._has_no_memory()

    def _poll(self) -> None:
        """Celery's timer: other tasks free their slots without a word to this package."""
        with self._mutex:
            self.review()
            self._is_looking = bool(self.counted)
        if self._is_looking:
            self._consumer.timer.call_after(POLL_INTERVAL, self._poll)

    @property
    def is_full(self) -> bool:
        """Whether as many runs wait for a slot as the worker would prefetch."""
        return bool(0 < self._consumer.initial_prefetch_count <= -self._in_pool.free_slots)

    def has_surplus(self, waiters: Sequence[Waiter]) -> bool:
        """Whether the worker has more than it would prefetch, if these runs wait for a slot."""
        count = len(waiters) + max(0, -self._in_pool.free_slots)
        is_prefetched = all(waiter.owner_token in self.counted for waiter in waiters)
        return 0 < self._consumer.initial_prefetch_count < count and not is_prefetched
