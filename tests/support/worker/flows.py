"""Call the tasks of :mod:`workflow_app` on a fleet, and see which workflow has a lock."""

from __future__ import annotations

import time
from types import SimpleNamespace
from typing import Any

from celery_singleton_lock.app.locks import AppLocks
from support.apps.worker_app import history
from support.apps.workflow_app import add_tasks
from support.tasks.history import Run
from support.waiting import DEADLINE, wait_until
from support.worker.worker_fleet import Fleet

#: For ``new_fleet`` and ``open_fleet``. The module line_tasks lets a worker say what it has parked.
FLOWS = {"app_module": "support.apps.workflow_app", "include": ["support.tasks.line_tasks"]}


def tasks_of(fleet: Fleet) -> SimpleNamespace:
    """The tasks by their short names, on the fleet's caller, which becomes the current app."""
    if "flow.plain" not in fleet.app.tasks:
        add_tasks(fleet.app)
    fleet.app.set_current()  # before Celery 5.7, it sends a chain that begins with a chord
    tasks = {name.removeprefix("flow."): task for name, task in fleet.app.tasks.items()}
    return SimpleNamespace(**tasks)


def key_of(fleet: Fleet, label: str) -> str:
    """The lock key of the workflows of a label."""
    return fleet.app.tasks["flow.wait"].lock(label).key


def holders(fleet: Fleet, label: str) -> list[str]:
    """The task ids of the workflows that have it."""
    return [holder.task_id for holder in fleet.locks.holders(key_of(fleet, label))]


def wait_until_free(fleet: Fleet, *labels: str) -> None:
    """Wait until no workflow of these labels has its lock."""
    wait_until(
        lambda: not any(holders(fleet, label) for label in labels), "the workflows have ended"
    )


def wait_for_steps(fleet: Fleet, label: str, running: int = 0, queued: int = 1) -> None:
    """Wait until the first run has ended, and the workflow has so many steps."""

    def is_so() -> bool:
        (found,) = AppLocks.of(fleet.app).store.workflows([key_of(fleet, label)])
        states = [(flow.is_first_run_on, flow.running, flow.queued) for flow in found]
        return states == [(False, running, queued)]

    wait_until(is_so, f"{running} steps run, and {queued} are queued")


def assert_held_for(fleet: Fleet, seconds: float, workflows: dict[str, Any]) -> None:
    """The lock of each label stays with the workflow that has this result."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        lost = [label for label in workflows if holders(fleet, label) != [workflows[label].id]]
        assert not lost, f"{end - time.monotonic():.1f} s before the end"
        time.sleep(0.25)


def wait_for_signal(result: Any, name: str) -> list[Run]:
    """Wait until a workflow has sent this signal, and return each time that it has."""
    return history().wait_for_ends(f"{result.id}-{name}")


def outcome(result: Any) -> Any:
    """What a call returns, or the name of its error."""
    wait_until(result.ready, f"{result.id} has ended", 2 * DEADLINE)
    return type(result.result).__name__ if isinstance(result.result, Exception) else result.result
