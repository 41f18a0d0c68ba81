"""Which runs this worker has received and started, and which other runs have led to them."""

from __future__ import annotations

import os
import weakref
from collections.abc import Iterable
from functools import partial
from typing import Any

from celery.signals import task_internal_error
from celery.worker import state

from .base_request import BaseRequest

#: Task id → the last request with that id, for as long as Celery refers to it.
#: Not a WeakValueDictionary, whose Python code would run twice for each message.
_received: dict[str, weakref.ref[BaseRequest]] = {}
#: Lock key → the last new call for that lock, likewise.
_last_of_lock: dict[str, weakref.ref[BaseRequest]] = {}
#: The requests that have gone to the pool. Celery's own sets forget one that has survived
#: ``terminate`` or a lost connection, and cannot be read while the threads of a pool change them.
_in_pool: set[weakref.ref[BaseRequest]] = set()


def note_received(request: BaseRequest) -> None:
    """Remember a request, for as long as it lives."""
    if isinstance(request.id, str):
        # If a later request replaces this reference, its callback is never called.
        _received[request.id] = weakref.ref(request, partial(_received.pop, request.id))


def note_new_call(request: BaseRequest, key: str) -> None:
    """Pass on to a new call whether one of another task has come here before it, for its lock.

    Two processes may start both at once, and skip the second before the first is in line.
    """
    reference = _last_of_lock.get(key)
    last = reference() if reference else None
    _last_of_lock[key] = weakref.ref(request, partial(_last_of_lock.pop, key))
    if last is None:
        return
    request.other_task_call = reference if last.name != request.name else last.other_task_call
    other = request.other_task_call() if request.other_task_call else None
    if other and not other.has_left_pool:
        request.change_delivery(other_task_number=other.delivery.number)


def note_in_pool(request: BaseRequest) -> None:
    """Remember that a request has gone to the pool, for as long as it lives."""
    _in_pool.add(weakref.ref(request, _in_pool.discard))


def under_way() -> list[BaseRequest]:
    """The requests that are in a slot, or that will get one even if the connection is lost."""
    requests = (reference() for reference in _in_pool.copy())
    return [request for request in requests if request and request.is_under_way]


def running() -> list[BaseRequest]:
    """The requests that are in a slot now, the newest first."""
    in_slots = [request for request in under_way() if request.time_start is not None]
    return sorted(in_slots, key=lambda request: request.time_start, reverse=True)


def show_running_to_celery() -> None:
    """Have Celery find each running body by its task id, for ``terminate`` and ``query_task``.

    Celery has one entry for each id, which a second delivery of the message replaces and then
    removes. If both are in a slot, the older one has the lock. Without this,
    ``singleton release`` could take a running task for a dead one.
    """
    for request in running():
        if request in state.active_requests:
            state.requests[request.id] = request
            if request not in state.active_requests:  # its thread has ended it just now
                state.requests.pop(request.id, None)


@task_internal_error.connect
def _free_slot(task_id: Any, request: Any, **_: Any) -> None:
    """Stop counting a run, of any task, whose end Celery may never report.

    If ``on_failure`` raises or the failure cannot be stored, a pool without child processes drops
    the error, and the run stays reserved for ever. We count the reserved runs as slots in use, so
    after a few such errors, runs that wait would keep this worker from reading its queues.
    """
    ending = state.requests.get(task_id)
    if ending is not None and ending.request_dict is request:  # not a later delivery of its message
        state.reserved_requests.discard(ending)


def received(task_id: Any) -> BaseRequest | None:
    """The last request with this task id; ``None`` if it is gone, or its task is no singleton."""
    found = _received.get(task_id) if isinstance(task_id, str) else None
    return found() if found else None


def find_request(task_id: Any) -> Any:
    """The last request with this task id, of any task; ``None`` if its run is not here any more."""
    return received(task_id) or state.requests.get(task_id)


def all_received() -> list[BaseRequest]:
    """All requests of singleton tasks that Celery still refers to."""
    return list(filter(None, map(received, list(_received))))


def ancestor_ids(request: Any) -> list[str]:
    """The task ids of the run's parent, of the parent's parent, and so on.

    The last one is of a run that has no parent, or that this worker has not received.
    """
    parents: list[str] = []
    while request is not None and request.parent_id and request.parent_id not in parents:
        parents.append(request.parent_id)
        request = find_request(request.parent_id)
    return parents


def running_pids(task_ids: Iterable[str]) -> set[int]:
    """The process ids of the runs with these task ids that are on this worker.

    A manual lock in a body records no task id, so only its process id leads to the run.
    """
    requests = filter(None, map(find_request, task_ids))
    return {request.worker_pid or os.getpid() for request in requests}
