"""Reports while all locks seem to be held. One for each run would take half of a worker's time."""

from __future__ import annotations

from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Any

from .contention import ContendedLocks
from .report import REPORTED
from .reporter import WaitReporter

#: Seconds for which reports are collected.
REPORTED_TOGETHER_AFTER = 0.25
#: For how many runs they are put off at most. A worker reads so many in a few seconds.
MOST_UNREPORTED = 10_000


@dataclass
class FloodReports:
    """Collects the locks for which runs were parked, and reports them together."""

    _mutex: AbstractContextManager[Any]
    _timer: Any
    _contended: ContendedLocks
    _reporter: WaitReporter
    _unreported: list[str] = field(default_factory=list)

    def add(self, key: str) -> None:
        """Have a lock reported soon. The caller has the mutex."""
        if not self._unreported:
            self._timer.call_after(REPORTED_TOGETHER_AFTER, self._report)
        self._unreported.append(key)

    def _report(self, left_last_time: int = 0, came_last_time: int = 0) -> None:
        """Celery's timer. While a flood still comes, it reports only the last few locks.

        If one of these is free, not all locks count as held any more, and the others follow.
        """
        with self._mutex:
            count, first = len(self._unreported), 0
            came = count - left_last_time
            # One slow step does not end a flood: with so many runs in memory, a garbage collection
            # alone can take that long.
            is_flood = max(came, came_last_time) > 10 * REPORTED and count < MOST_UNREPORTED
            if is_flood and self._contended.are_all:
                self._contended.add_all()
                first = -REPORTED
            keys, self._unreported = self._unreported[first:], self._unreported[:first]
            if left := len(self._unreported):
                self._timer.call_after(REPORTED_TOGETHER_AFTER, self._report, (left, came))
        self._reporter.report(*keys)
