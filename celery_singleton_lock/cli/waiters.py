"""Who waits for a lock, for ``holder --waiting``."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any

from celery.exceptions import CeleryCommandException

from ..inspection import Locks
from ..locking.stores.base import Waiter
from ..worker.remote_command import COMMAND
from .common import ask_workers
from .output import age, span


def waiters_of(app: Any, key: str, seconds: float) -> list[Waiter]:
    """The lock's line. The store lists only the first runs of a worker, so that is asked too."""
    line, answers = Locks(app).line(key), {}
    pids = {each.worker: each.pid for each in line if each.behind}
    with suppress(CeleryCommandException):  # without the broker, the store still shows the first
        answers = ask_workers(app, COMMAND, seconds, list(pids), line_of=key)
    parked = {worker: each["line"] for worker, each in answers.items() if "line" in each}
    line = [each for each in line if each.state != "parked" or each.worker not in parked]
    for worker, runs in parked.items():  # a number in line is the time of arrival in µs
        line += [Waiter(task_id, worker, pids[worker], n / 1e6, "parked") for task_id, n in runs]
    return sorted(line, key=lambda each: each.since)


def said_of_waiters(line: Sequence[Waiter], waiting: int) -> Iterator[str]:
    """A line for each of these runs, and for those of the ``waiting`` that can only be counted."""
    for each in line:
        who = f"task {each.task_id}" if each.task_id else "a manual lock"
        yield f"  {who} on {each.worker}, waiting for {span(age(each.since))}"
        if each.behind:
            yield f"  {each.behind} more on {each.worker}, whose ids are not known"
    if (rest := waiting - sum(1 + each.behind for each in line)) > 0:
        yield f"  {rest} more in the broker's backlog"
