"""For which locks runs of this process had to wait lately. New runs for them are parked at once."""

from __future__ import annotations

import time

#: Seconds for which a lock counts as contended after a run had to wait for it.
CONTENDED_FOR = 5.0
#: How many contended locks are remembered before the process looks which of them still are.
REMEMBERED = 1000


class ContendedLocks:
    """A set of lock keys that expire. Callers have the mutex of :class:`Parking`."""

    def __init__(self) -> None:
        self._until: dict[str, float] = {}

    def __contains__(self, key: str) -> bool:
        return self._until.get(key, 0.0) > time.monotonic()

    def add(self, key: str) -> None:
        """Count a lock as contended for the next :data:`CONTENDED_FOR` seconds."""
        now = time.monotonic()
        if len(self._until) > REMEMBERED:
            self._until = {each: until for each, until in self._until.items() if until > now}
        self._until[key] = now + CONTENDED_FOR
