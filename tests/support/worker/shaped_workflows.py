"""Send the workflows of :mod:`shape_tasks` to a fleet, and see what has become of them."""

from __future__ import annotations

from celery.canvas import Signature

from celery_singleton_lock import lock
from support.tasks.shape_tasks import LOCK, LOCK_KEYS, Note, notes
from support.waiting import wait_until
from support.worker.worker_fleet import Fleet

#: For ``new_fleet`` and ``open_fleet``.
SHAPED = {
    "app_module": "support.apps.workflow_app",
    "include": ["support.tasks.shape_tasks"],
    "own_lock_server": True,
    "concurrency": 4,
    "worker_prefetch_multiplier": 1,
    "worker_lost_wait": 0.1,
}


def send(fleet: Fleet, call: Signature, **options: object) -> str:
    """Publish a single call, and return its task id."""
    return fleet.publish(call.task, *call.args, kwargs=call.kwargs, **call.options | options)[0]


def wait_for_note(label: str, name: str, is_start: bool = True, count: int = 1) -> Note:
    """Wait until so many bodies of this name have started, or ended. Returns the last note."""

    def found() -> list[Note]:
        return [note for note in notes(label) if note[:2] == (name, is_start)][count - 1 :]

    return wait_until(found, f"{name} of {label} has {'started' if is_start else 'ended'}")[0]


def holders(fleet: Fleet, label: str) -> list[str]:
    """The task ids that have the label's lock."""
    return [holder.task_id for holder in lock(fleet.app, LOCK, label).holders()]


def wait_until_free(fleet: Fleet, label: str) -> None:
    """Wait until nobody has the label's lock."""
    wait_until(lambda: not holders(fleet, label), f"the lock of {label} is free")


def left_in_store(fleet: Fleet) -> list[str]:
    """The locks that are held, and the sets of steps that are still there."""
    with fleet.lock_server.client() as client:
        patterns = LOCK_KEYS, "*:flow:*:running", "*:flow:*:queued"
        return [key for pattern in patterns for key in client.keys(pattern)]
