"""The runs that are parked in one process, in a line for each lock."""

from __future__ import annotations

from bisect import bisect_left, insort
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from ...escaping import task_id_str
from ..brokers.base import body_size, fetched_from

#: How many bytes of bodies a worker parks, without those from backlogs. In memory they take up to
#: four times as much. One lock may have a quarter, and no single run counts for more.
MOST_BYTES = 10_000_000
MOST_BYTES_IN_LINE = MOST_BYTES // 4


class Waiter(NamedTuple):
    """A parked run. The run with the lowest number goes first."""

    number: int
    owner_token: str
    key: str
    request: Any
    #: Celery's timer entry. When it is due, the run goes to the pool, and asks for its lock there.
    entry: Any
    #: Seconds for which the lock had been out of reach when the run was parked; see
    #: :meth:`WaitReporter.out_of_reach_for`.
    out_of_reach_before: float
    #: When the run has to leave even without its lock, by the monotonic clock.
    until: float


@dataclass
class Line:
    """The runs that are parked here for one lock, in order."""

    waiters: list[Waiter] = field(default_factory=list)
    #: How many of them came from a queue, and not from a backlog.
    from_queues: int = 0
    #: The bytes of those.
    size: int = 0
    #: How many runs the store has handed the lock to since the last report.
    hand_overs: int = 0
    #: Whether the store may have left the lock free, because the last report had a run on its way.
    is_left_free: bool = False


class ParkedRuns:
    """All parked runs of one process. Callers have the mutex of :class:`Parking`.

    Attributes:
        lines: Lock key → its line, which is never empty.
        long_lines: The lock keys whose line has more than one run.
        by_token: Owner token → run.
        paused_holders: Owner tokens of runs that found a pause while their lock may be kept for
            them.
        size: The bytes of the runs that came from a queue.
    """

    def __init__(self) -> None:
        self.lines: dict[str, Line] = {}
        self.long_lines: set[str] = set()
        self.by_token: dict[str, Waiter] = {}
        self.paused_holders: set[str] = set()
        self.size = 0

    def __len__(self) -> int:
        return len(self.by_token)

    def waiting_for(self, key: str) -> list[Waiter]:
        """The runs that wait here for this lock, in order."""
        return self.lines[key].waiters if key in self.lines else []

    def add(self, waiter: Waiter) -> None:
        """Put a run at its place in line."""
        line = self.lines.setdefault(waiter.key, Line())
        insort(line.waiters, waiter)
        self._count(line, waiter, 1)
        if len(line.waiters) > 1:
            self.long_lines.add(waiter.key)
        self.by_token[waiter.owner_token] = waiter

    def update(self, waiter: Waiter) -> None:
        """Replace a run with a changed copy that has the same place."""
        waiters = self.waiting_for(waiter.key)
        waiters[bisect_left(waiters, waiter[:2])] = self.by_token[waiter.owner_token] = waiter

    def remove(self, waiter: Waiter) -> None:
        """Take a run out of its line. The line ends with its last run."""
        del self.by_token[waiter.owner_token]
        self.paused_holders.discard(waiter.owner_token)
        line = self.lines[waiter.key]
        del line.waiters[bisect_left(line.waiters, waiter[:2])]
        self._count(line, waiter, -1)
        if len(line.waiters) < 2:
            self.long_lines.discard(waiter.key)
        if not line.waiters:
            del self.lines[waiter.key]

    def _count(self, line: Line, waiter: Waiter, sign: int) -> None:
        if not fetched_from(message := waiter.request.message):
            size = sign * min(body_size(message), MOST_BYTES_IN_LINE)
            line.from_queues += sign
            line.size += size
            self.size += size

    def clear(self) -> None:
        """Forget all runs."""
        self.by_token.clear()
        self.lines.clear()
        self.long_lines.clear()
        self.paused_holders.clear()
        self.size = 0

    def find(self, task_id: str) -> Waiter | None:
        """The parked run with this task id; ``None`` if there is none."""
        waiters = self.by_token.values()
        return next(
            (waiter for waiter in waiters if task_id_str(waiter.request.id) == task_id), None
        )
