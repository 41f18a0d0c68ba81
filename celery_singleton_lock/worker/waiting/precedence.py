"""Which runs get a slot before the tasks that a busy worker has prefetched.

The runs of a lock start one after the other. If each of them had to queue for a slot, the lock
would be idle for most of the time, and its line would take many times as long as its bodies. So the
next run of a long line has *precedence*: it gets the next free slot. Such runs share half of the
slots, so that other tasks keep the rest. In a pool with one slot, no run has precedence.

A *leading* line has over a third of the parked runs of all lines that move, so it decides when the
work is done. If that half is taken, it gets one slot more, such as the second of three. It
may also leave a slot idle for a moment: on deck, or between two of its runs. Among many lines of
one length that would be a waste, because then it is the slots that are scarce.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

from .runs import TrackedRun, TrackedRuns

#: A line counts as moving if its lock is among the last so many hand-overs. A lock that is paused
#: or held for long needs no slot, however many runs wait for it.
RECENT_WAKEUPS = 32
#: Seconds. If a run gives way and later gets a slot, it waits there for about a second. Behind a
#: holder that is slower than this, it would be requeued, and lose its place to later calls.
SLOW_RUN = 0.9
#: So in a slow line, the free lock waits until its heir has a slot: for so many seconds at most.
LONGEST_GRACE = 15.0


class Precedence:
    """Counts the slots that long lines have taken out of turn.

    Attributes:
        is_possible: Whether the pool lets a run go first. Only prefork does: see :mod:`.slots`.
        runs: The runs in the pool that have precedence.
        kept: Those that have left the pool, and whose slot stays free for the next of their line.
    """

    def __init__(self, tracked: TrackedRuns) -> None:
        self._tracked = tracked
        self._moving: deque[str] = deque(maxlen=RECENT_WAKEUPS)
        self.is_possible = False
        self.runs: set[TrackedRun] = set()
        self.kept: set[TrackedRun] = set()

    def allows(self, run: TrackedRun, slots: int) -> bool:
        """Whether this run may have precedence, in a pool with so many slots."""
        if not (self.is_possible and run.is_in_long_line):
            return False
        if self.next_in_pool(run.key) not in (None, run):
            return False
        half = slots // 2
        taken = len(self.runs) + sum(last.key != run.key for last in self.kept)
        if taken < half:
            return True
        # A leading line may take one slot more, but never the last. A shorter line then loses its
        # precedence at its next run. Beside another leading line, it gets no second slot that way.
        if taken > half or taken + 1 >= slots or not self.is_leading(run.key):
            return False
        has_no_slot = all(other.key != run.key for other in self.runs)
        rivals = {other.key for other in self.runs | self.kept} - {run.key}
        return has_no_slot or not all(map(self.is_leading, rivals))

    def next_in_pool(self, key: str) -> TrackedRun | None:
        """The first run of a lock that waits its turn for a slot. No later one may pass it."""
        return next((run for run in self._unstarted(key) if run not in self.runs), None)

    def _unstarted(self, key: str) -> Iterator[TrackedRun]:
        return (run for run in self._tracked.in_pool.get(key, ()) if run.started_at is None)

    def is_leading(self, key: str) -> bool:
        """Whether this line has over a third of the runs of all lines that move."""
        line = self._tracked.line
        return 2 * len(line(key)) > sum(len(line(other)) for other in {*self._moving} - {key})

    def grace(self, key: str) -> float:
        """Seconds for which a slow line's lock waits for a slot: as long as a run takes."""
        took = self._tracked.lines[key].last_took
        return min(took, LONGEST_GRACE) if took > SLOW_RUN else 0.0

    def give(self, run: TrackedRun) -> None:
        """Give a run precedence, and any slot that is kept for its line."""
        self.kept = {last for last in self.kept if last.key != run.key}
        self.runs.add(run)

    def keep_slot(self, run: TrackedRun) -> bool:
        """Keep the slot of a run that has just ended, if its line needs it. False if not."""
        if run.started_at is None or any(self._unstarted(run.key)) or not self.is_leading(run.key):
            return False
        self.runs.remove(run)
        self.kept.add(run)
        return True

    def take_from(self, run: TrackedRun) -> None:
        """Count this run's slot no longer."""
        self.runs.discard(run)
        self.kept.discard(run)

    def note_hand_over(self, key: str, heir: str) -> None:
        """A lock or seat has gone to the run with this owner token, or with "" to another worker.

        A whole lock's last holder is about to leave its slot, so it loses its precedence now. But
        not if the holder before it has yet to leave, or slow endings could fill all slots.
        """
        self._moving.append(key)
        started = (run for run in self._tracked.in_pool.get(key, ()) if run.started_at is not None)
        done = [run for run in started if run.owner_token != heir and not run.may_overlap]
        if len(done) == 1:
            self.runs.discard(done[0])
