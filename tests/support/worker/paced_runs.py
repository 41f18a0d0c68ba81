"""The runs of tasks with a limit or a rate, and how far apart they start."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from statistics import median_high
from typing import Any

from support.apps.worker_app import history, open_gate
from support.tasks.history import Run
from support.waiting import DEADLINE, wait_until
from support.worker.worker_fleet import Fleet

#: Of each worker: one more than any test keeps busy, so that no call waits for a slot.
SLOTS = 5
#: The share of a period by which bodies may begin closer together than their locks were granted.
TOLERANCE = 0.1
#: For ``new_fleet`` and ``open_fleet``.
PACED = {
    "include": ["support.tasks.rate_tasks", "support.tasks.plan_tasks"],
    "concurrency": SLOTS,
    "worker_lost_wait": 0.1,
}


def key_of(task: Any, label: str) -> str:
    """The lock key of that label."""
    return task.lock(label).key


def ids(results: Iterable[Any]) -> list[str]:
    """The task ids of these results."""
    return [result.id for result in results]


def started(label: str) -> list[Run]:
    """The runs of this label, in the order in which Redis has granted their locks."""
    return sorted(history().runs(label), key=lambda run: run.fencing_token)


def running(label: str) -> list[Run]:
    """Those of them that have not ended."""
    return [run for run in started(label) if not run.is_over]


def finish(label: str, results: Iterable[Any]) -> None:
    """Let all runs end. Each has to succeed."""
    open_gate(label)
    for result in results:
        wait_until(result.ready, f"{result.id} has ended")  # on Celery 5.4, get() may take a second
        result.get(timeout=DEADLINE)


def drain(fleet: Fleet, task: Any, label: str, results: Iterable[Any]) -> None:
    """Lift the lock's rate, so that calls end which would wait for an hour."""
    fleet.locks.set_limit(key_of(task, label), rate="1000/s", seconds=DEADLINE)
    finish(label, results)


def wait_until_dozing(server: Any, key: str) -> None:
    """Wait until a worker has had calls of this lock parked for so long that it rarely asks."""
    pattern = key.replace("}:", "}:line:", 1) + ":*"

    def dozes() -> bool:
        values = (client.get(key) or "" for key in client.scan_iter(pattern, _type="string"))
        return any("dozes" in json.loads(value) for value in values if value.startswith("{"))

    with server.client() as client:
        wait_until(dozes, f"a worker dozes with calls of {key}")


def assert_rate(runs: Sequence[Run], starts: int, period: float) -> None:
    """By Redis' clock, no period has more starts than that. A fencing token is its time in µs."""
    spans = _spans([run.fencing_token for run in runs], starts)
    assert min(spans) >= round(period * 1_000_000), f"µs for {starts + 1} starts: {spans}"


def assert_rate_of_bodies(runs: Sequence[Run], starts: int, period: float, since: float) -> None:
    """The same by the clocks of the bodies, which were sent after ``since``.

    A busy machine can hold up any one body for long after its grant, and so move it closer to later
    ones. But the bodies are never ahead of the rate, and most of them keep it within ``TOLERANCE``.
    """
    times = sorted(run.start - since for run in runs)
    assert all(at >= n // starts * period for n, at in enumerate(times)), times
    assert median_high(_spans(times, starts)) >= (1 - TOLERANCE) * period, times


def _spans(times: Sequence[float], starts: int) -> list[float]:
    """The time from each start to the one that is so many starts later."""
    times = sorted(times)
    return [last - first for first, last in zip(times, times[starts:], strict=False)]
