"""When a worker fetches calls from backlogs, and how many."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from functools import partial
from typing import Any

from ...locking.keys import name_and_digest
from ...locking.stores.terms import UNLIMITED
from ..brokers.base import Backlog
from ..brokers.prefetch import pool_size
from ..startup_warnings import tasks_that_lock
from .jobs import BLOCKS_FOR, BrokerJobs

#: Seconds from the start of a run to the fetch of another, which must not delay that start.
NEXT_FETCH_AFTER = 0.002
#: How often, and for how many seconds, a worker puts off its first fetch when it begins to consume
#: a queue. The calls that the last worker has left in that queue come first. One longer delay could
#: pass while the main loop stands still, and reads nothing.
PUT_OFF_TIMES, PUT_OFF_FOR = 5, 0.05
#: How many calls a worker fetches from one backlog for each of its slots. All wait equally long, so
#: each worker's share of the runs is its share of the slots.
FETCHED_PER_SLOT = 4
#: About how many it has from all backlogs together at most.
MOST_FETCHED = 10_000


class Fetcher:
    """Keeps a few calls of each backlog in one worker. Only its main loop may call it.

    Args:
        consumer: Celery's consumer.
        jobs: Has the broker, and the timers.
        most: How many calls to fetch from all backlogs together.
        backlogs: Returns the backlogs that have calls.
    """

    def __init__(
        self,
        consumer: Any,
        jobs: BrokerJobs,
        most: int,
        backlogs: Callable[[], Collection[Backlog]],
    ) -> None:
        self._consumer, self._jobs, self._most, self._backlogs = consumer, jobs, most, backlogs
        self._due: set[Backlog] = set()
        self._delays_left = 0
        #: Lock name → its limit, for the tasks with ``acks_late``.
        self._late_limits = _late_limits(consumer.app) if most > 0 else {}

    def fetch_soon(self, backlog: Backlog) -> None:
        """Fetch from a backlog in a moment, if this worker has only few of its calls."""
        if not self._due:
            self._jobs.later(NEXT_FETCH_AFTER, self._fetch)
        self._due.add(backlog)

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
        # With --autoscale, the pool grows only when runs come.
        slots = max(1, self._consumer.controller.max_concurrency or pool_size(self._consumer))
        # A quarter, because it still has what it has fetched while there were fewer backlogs.
        share = max(1, self._most // 4 // max(1, len(backlogs)))
        window = min(FETCHED_PER_SLOT * slots, share)
        due, self._due = [backlog for backlog in self._due if backlog in backlogs], set()
        is_consumed, fetch = self._consumer.task_consumer.consuming_from, self._jobs.broker.fetch
        give_up_at = time.monotonic() + BLOCKS_FOR
        for backlog in due:
            if self._jobs.is_stopping or not is_consumed(backlog.queue):
                continue
            most, again = (
                max(window, self._seats(backlog, slots)),
                partial(self.fetch_soon, backlog),
            )
            try:
                if time.monotonic() > give_up_at or fetch(backlog, most, again):
                    again()
                self._jobs.refusals.note_success(backlog)
            except Exception as error:  # the next look tries again
                self._jobs.refusals.log(error, backlog)
        # Celery has dropped the calls that were revoked or had expired. Only their acknowledgements
        # make room for the next ones.
        self._jobs.wake_loop()

    def _seats(self, backlog: Backlog, slots: int) -> int:
        """How many calls can run here at once, and one more. With late acks, they all count."""
        return min(self._late_limits.get(name_and_digest(backlog.key)[0], 0), slots) + 1


def _late_limits(app: Any) -> dict[str, int]:
    options = (task._singleton_options for task in tasks_that_lock(app) if task.acks_late)
    limits = ((UNLIMITED if o.terms_per_call else o.terms.limit, o.lock_name) for o in options)
    return {name: limit for limit, name in sorted(limits)}
