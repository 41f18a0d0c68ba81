"""For which locks runs of this process had to wait lately. New runs for them are parked at once."""

from __future__ import annotations

from collections.abc import Sequence

from ...locking.stores.terms import Rate

#: Seconds for which a lock counts as contended after a run had to wait for it.
CONTENDED_FOR = 5.0
#: After so many runs in a row have found their locks held, all locks count as contended. A run that
#: is refused in a slot costs many times as much as one that is parked although its lock is free.
REFUSED_IN_A_ROW = 8
#: Seconds for which reports are collected then. One per run would take half of a worker's time.
REPORTED_TOGETHER_AFTER = 0.25
#: If more runs than this come in that time, only a sample is reported until the flood ends.
FLOOD = 100
#: How many locks such a sample has.
SAMPLE = 10
#: For how many runs reports are put off at most. A worker reads so many in a few seconds.
MOST_UNREPORTED = 10_000
#: Stands for all locks.
_ALL = ""


class Contention:
    """A set of lock keys that expire.

    Attributes:
        refusals: How many runs were requeued from their slots since one has got its lock.
    """

    def __init__(self) -> None:
        self._until: dict[str, float] = {}
        #: Lock key and rate → until when its starts in this process are counted, and their count.
        self._starts: dict[tuple[str, Rate], tuple[float, int]] = {}
        self._tidy_at = 0.0
        self.refusals = 0
        self._unreported: list[str] = []
        #: How many runs were parked since reports were last due.
        self._came = 0
        #: The same for the interval before.
        self._came_before = 0

    def has(self, key: str, now: float) -> bool:
        """Whether this lock counts as contended."""
        return self._until.get(key, 0.0) > now or self.has_all(now)

    def has_all(self, now: float) -> bool:
        """Whether all locks count as contended."""
        return self._until.get(_ALL, 0.0) > now

    def add(self, key: str, now: float) -> None:
        """Count a lock as contended for the next :data:`CONTENDED_FOR` seconds."""
        self._tidy(now)
        self._until[key] = now + CONTENDED_FOR

    def note_start(self, key: str, rates: Sequence[Rate], now: float) -> None:
        """Note that a run goes to the pool. If a burst uses up a rate, the next ones are parked.

        Otherwise all that the worker has prefetched would be refused in a slot, and requeued behind
        later calls. The count is only a guess, and the store decides.
        """
        for rate in rates:
            self._tidy(now)
            until, count = self._starts.get((key, rate), (0.0, 0))
            if until <= now:
                until = now + min(rate.period, CONTENDED_FOR)
                count = 0
            self._starts[key, rate] = until, count + 1
            if count + 1 >= rate.starts:
                self._until[key] = max(until, self._until.get(key, 0.0))

    def _tidy(self, now: float) -> None:
        """Forget what has expired, if that is due."""
        if now > self._tidy_at:
            self._until = {key: until for key, until in self._until.items() if until > now}
            self._starts = {rate: found for rate, found in self._starts.items() if found[0] > now}
            self._tidy_at = now + CONTENDED_FOR

    def note_refusal(self, now: float) -> None:
        """Note that a run has found its lock held."""
        self.refusals += 1
        if self.refusals >= REFUSED_IN_A_ROW:
            self.add(_ALL, now)

    def note_free_lock(self) -> None:
        """Note that a run has got its lock, so not all locks are held."""
        self.refusals = 0
        self._until.pop(_ALL, None)

    def put_off(self, key: str) -> bool:
        """Put off a report, because all locks seem held. Returns whether it is the first."""
        self._unreported.append(key)
        self._came += 1
        return len(self._unreported) == 1

    def due_reports(self, now: float) -> tuple[list[str], bool]:
        """The locks to report now, and whether others are left. In a flood, only the last few.

        If one of these is free, not all locks count as held any more, and the others follow.
        """
        # One slow interval does not end a flood: with so many runs in memory, a garbage collection
        # alone can take that long.
        is_flood = max(self._came, self._came_before) > FLOOD
        first = 0
        if is_flood and len(self._unreported) < MOST_UNREPORTED and self.has_all(now):
            self.add(_ALL, now)
            first = -SAMPLE
        keys = self._unreported[first:]
        self._unreported = self._unreported[:first]
        self._came_before = self._came if self._unreported else 0
        self._came = 0
        return keys, bool(self._unreported)
