"""One queue with workers of :mod:`workflow_app`, and the workflows that they run."""

from __future__ import annotations

import time
from typing import Any

import workflow_app
from celery_singleton_lock import locks
from celery_singleton_lock.app.locks import AppLocks
from history import Run
from long_lines import Line
from waiting import DEADLINE, wait_until


class Flows(Line):
    """A :class:`Line` whose attributes are also the tasks of :mod:`workflow_app`."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.locks = locks(workflow_app.add_tasks(self.app))

    def __getattr__(self, name: str) -> Any:
        return self.app.tasks[f"flow.{name}"]

    def start(self, slots: int = 2, pool: str = "prefork", **settings: Any) -> Any:
        """A worker, which is ready."""
        own = {"broker_kind": self._kind_of_queue, "broker_name": self.name, **self._settings}
        worker = self._launch(
            pool=pool,
            concurrency=slots,
            app_module="workflow_app",
            include=["line_tasks"],
            **own | settings,
        )
        worker.ready()
        return worker

    def key(self, label: str) -> str:
        """The lock key of the workflows of a label."""
        return self.wait.lock(label).key

    def holders(self, label: str) -> list[str]:
        """The task ids of the workflows that have it."""
        return [each.task_id for each in self.locks.holders(self.key(label))]

    def wait_until_free(self, *labels: str) -> None:
        """Wait until no workflow of these labels has its lock."""
        wait_until(lambda: not any(map(self.holders, labels)), "the workflows have ended")

    def wait_for_steps(self, label: str, running: int = 0, queued: int = 1) -> None:
        """Wait until the first run has ended, and the workflow has so many steps."""

        def is_so() -> bool:
            (found,) = AppLocks.of(self.app).store.workflows([self.key(label)])
            states = [(each.is_first_run_on, each.running, each.queued) for each in found]
            return states == [(False, running, queued)]

        wait_until(is_so, f"{running} steps run, and {queued} are queued")

    def assert_held_for(self, seconds: float, workflows: dict[str, Any]) -> None:
        """The lock of each label stays with the workflow that has this result."""
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            lost = [each for each in workflows if self.holders(each) != [workflows[each].id]]
            assert not lost, f"{end - time.monotonic():.1f} s before the end"
            time.sleep(0.25)

    def signals(self, result: Any, name: str) -> list[Run]:
        """Wait until a workflow has sent this signal, and return each time that it has."""
        return self._history.wait_for_ends(f"{result.id}-{name}")


def outcome(result: Any) -> Any:
    """What a call returns, or the name of its error."""
    wait_until(result.ready, f"{result.id} has ended", 2 * DEADLINE)
    return type(result.result).__name__ if isinstance(result.result, Exception) else result.result
