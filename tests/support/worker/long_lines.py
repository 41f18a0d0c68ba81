"""What tests of long lines wait for, and how they measure the order of starts."""

from __future__ import annotations

import time
from bisect import bisect_left, insort
from collections.abc import Sequence
from functools import partial

from pytest_celery import CeleryTestWorker

from celery_singleton_lock.celery_glue.internals import send_inspect_command
from support.apps import worker_app
from support.waiting import DEADLINE, wait_until
from support.worker.worker_fleet import Fleet


def parked_on(fleet: Fleet, worker: CeleryTestWorker) -> int:
    """How many runs a worker has parked. It has to include :mod:`line_tasks`."""
    host = worker.hostname()
    ask = partial(send_inspect_command, fleet.app.control.inspect([host], timeout=5), "parked")
    return wait_until(ask, f"{host} answers")[host]["count"]


def wait_until_all_wait(fleet: Fleet, count: int) -> None:
    """Wait until so many calls are in a backlog, or parked on the workers that are running."""

    def is_so() -> bool:
        time.sleep(0.1)  # each look takes CPU that the workers need
        running = [worker for worker in fleet.workers if worker.container.status == "running"]
        return sum(parked_on(fleet, worker) for worker in running) + fleet.in_backlogs() == count

    wait_until(is_so, f"{count} calls wait")


def runs_other_tasks(fleet: Fleet) -> None:
    """Wait until a task without a lock has run, which is behind all that was sent."""
    (task_id,) = fleet.publish(worker_app.add, 1, 2)
    assert fleet.final_state(task_id) == "SUCCESS"


def starts(label: str, count: int) -> list[str]:
    """The task ids in the order of their starts, once so many bodies have ended."""
    history = worker_app.history()

    def have_ended() -> bool:
        time.sleep(0.1)  # reading a long history takes CPU that the workers need
        return sum(run.is_over for run in history.runs(label)) >= count

    wait_until(have_ended, f"{count} runs have ended", DEADLINE + count / 10)
    return [run.task_id for run in history.runs(label)]


def most_passed(sent: Sequence[str], started: Sequence[str]) -> int:
    """The most calls that were sent before one call, and had not started when it did."""
    numbers, seen, most = {task_id: n for n, task_id in enumerate(sent)}, [], 0
    for number in map(numbers.get, started):
        most = max(most, number - bisect_left(seen, number))
        insort(seen, number)
    return most
