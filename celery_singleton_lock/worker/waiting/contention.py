"""For which locks runs of this process had to wait lately. New runs for them are parked at once."""

from __future__ import annotations

import time
from collections.abc import Sequence

from ...locking.stores.terms import Rate

#: Seconds for which a lock counts as contended after a run had to wait for it.
CONTENDED_FOR = 5.0
#: After so many runs in a row have found their locks held, all locks count as contended. A run that
#: is refused in a slot costs many times as much as one that is parked although its lock is free.
REFUSED_IN_A_ROW = 8
#: Stands for all locks.
_ALL = ""


class ContendedLocks:
    """A set of lock keys that expire. Callers have the mutex of :class:`Parking`.

    Attributes:
        refusals: How many runs were requeued from their slots since one has got its lock.
    """

    def __init__(self) -> None:
        self._until: dict[str, float] = {}
        #: Lock key and rate → until when its starts in this process are counted, and their count.
        self._starts: dict[tuple[str, Rate], tuple[float, int]] = {}
        self._tidy_at = 0.0
        self.refusals = 0

    def __contains__(self, key: str) -> bool:
        return max(self._until.get(key, 0.0), self._until.get(_ALL, 0.0)) > time.monotonic()

    @property
    def are_all(self) -> bool:
        """Whether all locks count as contended."""
        return _ALL in self

    def add(self, key: str) -> None:
        """Count a lock as contended for the next :data:`CONTENDED_FOR` seconds."""
        self._until[key] = self._tidy() + CONTENDED_FOR

    def note_start(self, key: str, rates: Sequence[Rate]) -> None:
        """Note that a run goes to the pool. If a burst uses up a rate, the next ones are parked.

        Otherwise all that the worker has prefetched would be refused in a slot, and requeued behind
        later calls. The count is only a guess, and the store decides.
        """
        now = self._tidy()
        for rate in rates:
            until, count = self._starts.get((key, rate), (0.0, 0))
            if until <= now:
                until, count = now + min(rate.period, CONTENDED_FOR), 0
            self._starts[key, rate] = until, count + 1
            if count + 1 >= rate.starts:
                self._until[key] = max(until, self._until.get(key, 0.0))

    def _tidy(self) -> float:
        """Forget what has expired, if that is due. Returns the time."""
        now = time.monotonic()
        if now > self._tidy_at:
            self._until = {key: until for key, until in self._until.items() if until > now}
            self._starts = {rate: found for rate, found in self._starts.items() if found[0] > now}
            self._tidy_at = now + CONTENDED_FOR
        return now

    def note_refusal(self) -> None:
        """Note that a run has found its lock held."""
        self.refusals += 1
        if self.refusals >= REFUSED_IN_A_ROW:
            self.add_all()

    def add_all(self) -> None:
        """Like :meth:`add`, for all locks."""
        self.add(_ALL)

    def note_free_lock(self) -> None:
        """Note that a run has got its lock, so not all locks are held."""
        self.refusals = 0
        self._until.pop(_ALL, None)
