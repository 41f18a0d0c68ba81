"""Carries out :mod:`.precedence` in the queue in which tasks wait for a process of a prefork pool.

That queue is Celery's semaphore, which serves tasks in the order of their arrival.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from ...internals import move_up_in_pool
from .precedence import Precedence
from .requests import request_of
from .runs import TrackedRun
from .wakeups import WakeupPipe


class SlotQueue:
    """Moves runs to the front, and keeps slots free for them. Only the event loop may call it.

    Args:
        start_now: Has the pool pass its new runs to its processes.

    Attributes:
        held: How many slots are free, although Celery does not know it yet.
    """

    def __init__(
        self,
        semaphore: Any,
        precedence: Precedence,
        wakeups: WakeupPipe,
        start_now: Callable[[], None],
    ) -> None:
        self._semaphore = semaphore
        self._precedence = precedence
        self._wakeups = wakeups
        self._start_now = start_now
        self.held = 0
        semaphore.release = self._on_free_slot
        precedence.is_possible = True

    def _on_free_slot(self) -> None:
        """The pool frees a slot before it says whose that was, so the decision has to wait."""
        if self._precedence.runs:
            self.held += 1
            self._wakeups.call(self.arrange)
        else:
            self._release()

    def _release(self) -> None:
        type(self._semaphore).release(self._semaphore)

    def arrange(self, first: Iterable[TrackedRun] = ()) -> None:
        """Move up the runs that have just got precedence, and fill the slots that are not kept."""
        ahead = [request_of(run) for run in self._precedence.runs]
        for run in first:
            move_up_in_pool(self._semaphore, request_of(run), ahead)
        while self.held > len(self._precedence.kept):
            self.held -= 1
            self._release()
            self._start_now()

    def close(self) -> None:
        """Leave the semaphore to Celery, which resets it when the connection is lost."""
        del self._semaphore.release
