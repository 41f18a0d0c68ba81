"""Whether a worker takes one more message from the broker for a run that it parks.

As a rule it does, by raising its prefetch count, or parked runs would keep other tasks from coming.
But while runs wait for a slot here, the worker needs no more. If it read on, it would take all that
an added worker could run. So runs that are parked then count against the prefetch count, like any
prefetched message, until the worker has a slot to spare. The same goes while its parked runs take
too much memory and the broker accepts none of them back, as in a memory alarm.

The lines of such a worker stay short, although a million calls of their locks may block the queue.
So it also notices which locks come again and again. Their calls go to backlogs, where any worker
can fetch them.
"""

from __future__ import annotations

from collections import deque

from .runs import TrackedRun

#: Seconds for which a worker counts as busy after a lock had room for a run without a slot. That
#: bridges the time until the store wakes the next one.
BUSY_FOR = 0.25
#: Seconds between two looks at whether the worker is still busy.
POLL_INTERVAL = 0.05
#: A lock has a flood if more than so many of its runs are among the last ones that were parked
#: while the worker did not read on.
FLOOD_AFTER = 16
#: How many of the last ones count for that.
FLOOD_AMONG = 1000


class Intake:
    """Which parked runs count against one worker's prefetch count.

    Attributes:
        counted: The parked runs from a queue for which that count is not raised yet.
    """

    def __init__(self) -> None:
        self.counted: set[TrackedRun] = set()
        #: The lock keys of the last runs that were parked while the worker did not read on.
        self._blocking: deque[str] = deque(maxlen=FLOOD_AMONG)

    def read_on(self) -> int:
        """Count no parked run any more. Returns by how much to raise the prefetch count."""
        count = len(self.counted)
        self.counted = set()
        return count

    def remove(self, run: TrackedRun, goes_to_pool: bool) -> int:
        """Note that a run leaves its line, and return by how much to change the prefetch count.

        For each run that goes to the pool, Celery lowers it by one.
        """
        was_raised = not (run.is_fetched or run in self.counted)
        self.counted.discard(run)
        change = 1 if goes_to_pool else 0
        if was_raised:
            change -= 1
        return change

    def note_blocking(self, key: str) -> None:
        """Note that a run of this lock was parked while the worker did not read on."""
        self._blocking.append(key)

    def takes_for_flood(self, key: str) -> bool:
        """Whether the lock of the run that was just parked has a flood. Then the count restarts."""
        blocking = self._blocking
        if not blocking or blocking[-1] != key or blocking.count(key) <= FLOOD_AFTER:
            return False
        self._blocking = deque((lock_key for lock_key in blocking if lock_key != key), FLOOD_AMONG)
        return True
