"""The schedule entries that the example compares."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

#: Seconds from one firing to the next, and seconds that the task takes.
EVERY = 1.0
TAKES = 2.8
#: The task of the second part is quick, so that its runs would not overlap anyway.
QUICK = 0.1


@dataclass(frozen=True)
class Way:
    """One entry of the schedule, with a queue and a worker of its own.

    Attributes:
        title: The start of its name in JSON.
        queue: Its queue, its worker, and the argument by which its runs are told apart.
        task: What beat fires.
        seconds: How long that takes.
        processes: Of its worker. By default, enough for all runs that overlap.
    """

    title: str
    queue: str
    task: str
    seconds: float = TAKES
    processes: int = 4

    @property
    def label(self) -> str:
        """Its name in tables and timelines."""
        return "No lock" if self.task == "report_plain" else self.title

    @property
    def name(self) -> str:
        """Its name in JSON, which has to be unique across both parts."""
        return f"{self.title}, away" if self in PARTS["away"] else self.title

    def entry(self) -> dict[str, Any]:
        """Its entry in ``beat_schedule``."""
        return {
            "task": f"beat_overlap.tasks.{self.task}",
            "schedule": EVERY,
            "kwargs": {"way": self.queue, "seconds": self.seconds},
            "options": {"queue": self.queue},
        }


#: Part of the example → what is compared in it.
PARTS = {
    "overlap": (
        Way("plain Task", "plain", "report_plain"),
        Way("SingletonTask", "singleton", "report_without_scope"),
    ),
    "away": (
        Way("plain Task", "away-plain", "report_plain", QUICK, processes=1),
        Way("SingletonTask", "away-singleton", "report_without_scope", QUICK, processes=1),
        Way("SingletonTask + scope", "away-scope", "report", QUICK, processes=1),
    ),
}
