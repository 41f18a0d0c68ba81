"""Carries out :mod:`.precedence` in the queue in which tasks wait for a process of a prefork pool.

That queue is Celery's semaphore, which serves tasks in the order of their arrival.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from ...celery_glue.internals import move_up_in_pool, move_up_in_semaphore
from .precedence import Precedence
from .requests import request_of
from .runs import TrackedRun, in_order
from .wakeups import WakeupPipe


class SlotQueue:
    """Moves runs to the front, and keeps slots free for them. Only the event loop may call it.

    Args:
        consumer: Celery's consumer.
        precedence: Says which runs go first, and how many slots stay free.
        wakeups: Calls a function in the loop's next round.
        start_now: Has the pool pass its new runs to its children.

    Attributes:
        withheld: How many slots the pool has freed, which the semaphore does not know of yet.
    """

    def __init__(
        self,
        consumer: Any,
        precedence: Precedence,
        wakeups: WakeupPipe,
        start_now: Callable[[], None],
    ) -> None:
        self._pool = consumer.pool
        self._semaphore = consumer.controller.semaphore
        self._precedence = precedence
        self._wakeups = wakeups
        self._start_now = start_now
        self.withheld = 0
        self._semaphore.release = self._on_free_slot
        precedence.is_possible = True

    def _on_free_slot(self) -> None:
        """The pool frees a slot before it says whose that was, so the decision has to wait."""
        if self._precedence.runs:
            self.withheld += 1
            self._wakeups.call(self.arrange)
        else:
            self._release()

    def _release(self) -> None:
        type(self._semaphore).release(self._semaphore)

    def arrange(self, new: Iterable[TrackedRun] = ()) -> None:
        """Move up the runs that have just got precedence, and fill the slots that are not kept."""
        first = [request_of(run) for run in sorted(self._precedence.runs, key=in_order)]
        for run in new:
            move_up_in_semaphore(self._semaphore, request_of(run), first)
        while self.withheld > len(self._precedence.kept):
            self.withheld -= 1
            self._release()
        for request in first:
            move_up_in_pool(self._pool, request, first)
        self._start_now()

    def close(self) -> None:
        """Leave the semaphore to Celery, which resets it when the connection is lost."""
        del self._semaphore.release
