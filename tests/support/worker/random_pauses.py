"""An operator who pauses locks and whole tasks during random accidents, and what has to hold."""

from __future__ import annotations

import json
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import inf

from celery import Celery, states
from celery.bin.base import CLIContext
from click.testing import CliRunner

from accidents import Call, Calls
from celery_singleton_lock import locks
from celery_singleton_lock.cli import singleton
from history import Run
from released import Release
from waiting import DEADLINE

#: Seconds after which a pause would end by itself. Each one is resumed long before.
LONGEST = 10 * DEADLINE
#: Ways that drop a call if its lock is held when it starts, but not if the lock is paused.
IMPATIENT = ("skip", "fail", "limit_or_skip")


@dataclass
class Pause:
    """One pause. Its times are ``time.monotonic()``, as those of runs.

    Attributes:
        way: Whose lock or task is paused.
        label: The label of that way's runs.
        is_of_task: Whether the whole task is paused, and not only the lock.
        probe: A call with arguments of its own that was published during the pause, if any.
        quiet_since: When the operator saw that no run had the lock any more.
        until: When it was resumed, or when Redis lost its data.
    """

    way: str
    label: str
    is_of_task: bool
    probe: Call | None = None
    quiet_since: float = inf
    until: float = inf


class Operator:
    """Pauses, waits until nothing runs as the manual says, and resumes.

    Args:
        app: Knows the tasks and the locks.
        calls: The load.
        labels: Way → what it locks.
        earlier: The release that is deployed beside the current tree, if any.

    Attributes:
        pauses: All that were made.
        dropped: The probes that had an outcome before their pause ended.
    """

    def __init__(
        self, app: Celery, calls: Calls, labels: Mapping[str, str], earlier: Release | None
    ) -> None:
        self._app, self._calls, self._labels, self._earlier = app, calls, labels, earlier
        self._locks = locks(app)
        self._current: list[Pause] = []
        self.pauses: list[Pause] = []
        self.dropped: list[Call] = []

    def pause(self, way: str, is_of_task: bool) -> None:
        """Pause the lock of that way, or its whole task if all workers know such pauses."""
        is_of_task = is_of_task and (not self._earlier or self._earlier.has_task_pauses)
        pause = Pause(way, self._labels[way], is_of_task)
        self._locks.pause(self._calls.tasks[way] if is_of_task else self._key(way), LONGEST)
        if way in IMPATIENT and not self._earlier:  # 0.1.0 drops it while the last run goes on
            pause.probe = self._calls.call(way, is_new=True)
        self._current.append(pause)
        self.pauses.append(pause)

    def is_quiet(self) -> bool:
        """Whether each paused lock has been seen without a run."""
        for pause in self._current:
            if pause.quiet_since == inf and not self._has_runs(pause.way):
                pause.quiet_since = time.monotonic()
        return all(pause.quiet_since < inf for pause in self._current)

    def resume(self) -> None:
        """End all pauses."""
        for pause in self._end():
            task = self._calls.tasks[pause.way]
            assert self._locks.resume(task if pause.is_of_task else self._key(pause.way)), pause

    def expect_a_loss(self) -> None:
        """Redis is about to lose its data, so the pauses promise nothing from now on."""
        self._end()

    def resume_after_a_loss(self) -> None:
        """End whichever pauses have survived, or have come back with a snapshot."""
        for way, task in self._calls.tasks.items():
            self._locks.resume(task)
            self._locks.resume(self._key(way))

    def _end(self) -> list[Pause]:
        ended, self._current = self._current, []
        for pause in ended:
            pause.until = time.monotonic()
            if pause.probe and self._calls.outcome(pause.probe)[0] in states.READY_STATES:
                self.dropped.append(pause.probe)
        return ended

    def _key(self, way: str) -> str:
        return self._calls.tasks[way].lock(self._labels[way], 0).key

    def _has_runs(self, way: str) -> bool:
        # In 0.1.0, a run that was handed the lock before the pause still takes it.
        busy = ("held", "handed_over") if self._earlier else ("held",)
        # The command takes up to a second while it lists a run, so ask the store first.
        if any(each.state in busy for each in self._locks.holders(self._key(way))):
            return True
        words = ["list", "--task", self._calls.tasks[way].name, "--state", "held", "--json"]
        context = CLIContext(self._app, no_color=True, workdir=None, quiet=False)
        return bool(json.loads(CliRunner().invoke(singleton, words, obj=context).stdout))


def starts_in_pauses(runs: Sequence[Run], pauses: Sequence[Pause]) -> list[tuple[Run, Pause]]:
    """Runs that started during a pause, after the operator had seen that nothing runs."""
    return [
        (run, pause)
        for pause in pauses
        for run in runs
        if run.label == pause.label and pause.quiet_since < run.start < pause.until
    ]
