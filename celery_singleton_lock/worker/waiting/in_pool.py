"""Which runs :mod:`.parking` has sent to the pool, and how far they are with their lock.

The main process does not learn when a run gets its lock. It only knows when the run went to the
pool, and when it started there. A wrong guess costs time or order, but never lets a run in.
"""

from __future__ import annotations

import math
import time
from typing import Any
from weakref import WeakKeyDictionary, WeakSet, WeakValueDictionary

from celery.concurrency import solo
from celery.worker import state

from ...internals import has_gone_to_pool
from ..brokers.prefetch import pool_size

#: Seconds that a run takes at most from its start to its lock, if that is free.
ON_ITS_WAY = 1.0
#: Seconds that a run takes as a rule from its start to a seat. A slower one may be overtaken.
ON_ITS_WAY_TO_A_SEAT = 0.1
#: Seconds. A run that is in the pool for longer, and has not started, waits for another run in the
#: same child. Before 5.7, Celery's pool forgets which children are busy when the worker loses its
#: connection. With ``-O fast``, the pool does not look whether they are.
STUCK_AFTER = 5.0


class InPool:
    """The runs of one worker that have gone to its pool, by lock key. Callers have a mutex.

    Args:
        consumer: Celery's consumer.

    Attributes:
        is_solo: Whether bodies run in the main loop, which then cannot handle wake-ups.
        with_limit: Lock key → owner token → run, for the runs that take a seat.
        polling: Runs that are not parked although earlier runs wait here for their lock. They
            only ask for it and are requeued, so their slot is free again in a moment.
        without_slot: Lock key → a run that was woken when there was no slot, and waits for one.
            With the solo pool, also a run that has the only slot while others may get the lock.
        behind: Lock keys whose runs stay parked although the lock has room, because enough runs of
            other locks wait for a slot. In the order in which they get their turn.
        lacked_slot_at: When a lock last had room for a run without a slot, by the monotonic clock.
        turns: Owner token → lock key and run, for runs that keep their turn while they wait for a
            slot, because they have missed one before.
    """

    def __init__(self, consumer: Any) -> None:
        self._consumer = consumer
        self.is_solo = isinstance(consumer.pool, solo.TaskPool)
        self.with_limit: dict[str, WeakValueDictionary[str, Any]] = {}
        self.polling: WeakSet[Any] = WeakSet()
        self.without_slot: dict[str, Any] = {}
        self.behind: dict[str, None] = {}
        self.lacked_slot_at = -math.inf
        self.turns: dict[str, tuple[str, Any]] = {}
        #: Lock key → the last run that needs the whole lock.
        self._last: WeakValueDictionary[str, Any] = WeakValueDictionary()
        #: Runs with a limit that have to ask for a seat → whether a slot was free for them.
        self._asking: WeakKeyDictionary[Any, bool] = WeakKeyDictionary()

    @property
    def free_slots(self) -> int:
        """How many more runs would start at once. Below 0 if runs wait for a slot."""
        reserved = state.reserved_requests
        polling = self.polling or ()  # even an empty WeakSet is slow to iterate
        brief = sum(run in reserved and self._is_early(run, ON_ITS_WAY) for run in polling)
        return pool_size(self._consumer) - len(reserved) + brief

    @property
    def room_without_slot(self) -> int:
        """How many more runs may go to the pool without a slot. No other worker can take those."""
        return 2 * max(1, pool_size(self._consumer)) - len(self.without_slot)

    def lacks_slot(self, key: str) -> bool:
        """Whether this worker leaves a lock to others, because it has no slot for its next run."""
        return key in self.without_slot or key in self.behind

    def waiting_for_slots(self) -> list[str]:
        """The locks whose next run waits for a slot here, and not for the lock."""
        keys = (key for key, run in self.without_slot.items() if run.time_start is None)
        return [*keys, *self.behind]

    def add(self, key: str, request: Any, is_heir: bool = False) -> None:
        """Note that a run goes to the pool. ``is_heir``: the store has handed it the lock."""
        owner_token = request.delivery.owner_token
        if not request.terms.seats:
            self._last[key] = request
            return
        self.with_limit.setdefault(key, WeakValueDictionary())[owner_token] = request
        if not is_heir:
            self._asking[request] = self.free_slots + (request in state.reserved_requests) > 0

    def remove(self, key: str, request: Any) -> None:
        """Note that a run has left the pool."""
        if key in self.with_limit:
            self.with_limit[key].pop(request.delivery.owner_token, None)
            if not self.with_limit[key]:
                del self.with_limit[key]

    def fills(self, key: str, limit: int) -> bool:
        """Whether the runs in the pool leave no room in this lock for a run with this limit."""
        return self._alone(key) is not None or len(self.with_limit.get(key, ())) >= limit

    def has_slot(self, key: str, request: Any) -> bool:
        """Whether there is a slot for a run that was just handed the lock."""
        # If runs do not overlap, the run before it has ended, and is leaving its slot.
        return self.free_slots + (not request.may_overlap and self.fills(key, 1)) > 0

    def is_one_on_its_way(self, key: str) -> bool:
        """Whether a run in the pool is about to take the whole lock."""
        run = self._alone(key)
        if run is None:
            return False
        # After its minimum hold, a run may have had the lock already, and continue without it.
        hold = run.lock_options.lock_min_hold_from_start
        return self._is_early(run, min(hold or ON_ITS_WAY, ON_ITS_WAY))

    def on_their_way_to_seats(self, key: str) -> list[Any]:
        """The runs that have a slot, and are about to ask for a seat of this lock."""
        runs = self.with_limit[key].values() if key in self.with_limit else ()
        asking = (run for run in runs if run in self._asking)
        in_slots = (run for run in asking if self._asking[run] or run.time_start is not None)
        return [run for run in in_slots if self._is_early(run, ON_ITS_WAY_TO_A_SEAT)]

    def with_turn(self, key: str) -> list[Any]:
        """The runs that keep their turn for this lock, and still wait for a slot."""
        runs = (run for its_key, run in self.turns.values() if its_key == key)
        return [run for run in runs if run.time_start is None]

    def is_stuck(self, request: Any) -> bool:
        """Whether a run in the pool has not started for long: it waits behind another in its child.

        The time counts from the first call that finds it in the pool, which is noted on the
        request.
        """
        # With an event loop, Celery gives such a pool no more runs than it has processes, so each
        # of them should start at once.
        is_in_pool = self._consumer.pool.uses_semaphore and has_gone_to_pool(request)
        if not is_in_pool or self._consumer.hub is None or request.time_start is not None:
            return False
        now = time.monotonic()
        request.seen_in_pool_at = request.seen_in_pool_at or now
        return bool(now - request.seen_in_pool_at > STUCK_AFTER)

    def _alone(self, key: str) -> Any:
        """The last run that went to the pool for the whole lock, if it has not ended."""
        run = self._last.get(key)
        return run if run in state.reserved_requests else None

    def _is_early(self, run: Any, seconds: float) -> bool:
        """Whether a run is about to start, or has started within the last ``seconds``."""
        if run.time_start is None:
            return not self.is_stuck(run)
        return bool(time.time() - run.time_start < seconds)
