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


def list_waiters(app: Any, key: str, seconds: float) -> list[Waiter]:
    """The lock's line. The store lists only the first runs of a worker, so that is asked too."""
    line, answers = Locks(app).line(key), {}
    pids = {waiter.worker: waiter.pid for waiter in line if waiter.behind}
    with suppress(CeleryCommandException):  # without the broker, the store still shows the first
        answers = ask_workers(app, COMMAND, seconds, list(pids), line_of=key)
    parked = {worker: answer["line"] for worker, answer in answers.items() if "line" in answer}
    line = [waiter for waiter in line if waiter.state != "parked" or waiter.worker not in parked]
    for worker, runs in parked.items():  # a number in line is the time of arrival in µs
        line += [Waiter(task_id, worker, pids[worker], n / 1e6, "parked") for task_id, n in runs]
    return sorted(line, key=lambda waiter: waiter.since)


def describe_waiters(line: Sequence[Waiter], waiting: int) -> Iterator[str]:
    """A line for each of these runs, and for those of the ``waiting`` that can only be counted."""
    for waiter in line:
        who = f"task {waiter.task_id}" if waiter.task_id else "a manual lock"
        yield f"  {who} on {waiter.worker}, waiting for {span(age(waiter.since))}"
        if waiter.behind:
            yield f"  {waiter.behind} more on {waiter.worker}, whose ids are not known"
    if (rest := waiting - sum(1 + waiter.behind for waiter in line)) > 0:
        yield f"  {rest} more in the broker's backlog"
