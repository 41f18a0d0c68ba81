"""Gives spawned pool processes what forked ones inherit. Spawning is the default on macOS.

Celery pickles the app for each such process, but only with its settings.
"""

from __future__ import annotations

import pickle
from contextlib import suppress
from functools import partial
from pkgutil import resolve_name
from typing import Any

import billiard
from celery.signals import worker_process_init

from ..app.shared_memory import SharedMemory, shared_memory
from ..state import app_state, share_state_with_twins
from .pools import has_child_processes

#: The fields of ``AppState`` that are passed on as they are.
_INHERITED = "worker_name", "worker_time_limits", "typed_name", "unsent_ends", "child_setup"


def is_spawning(worker: Any) -> bool:
    """Whether the worker's pool starts its processes as new interpreters."""
    if not has_child_processes(worker):
        return False
    is_asked_to = getattr(worker, "pool_start_method", "fork") != "fork"  # new in Celery 5.7
    return is_asked_to or billiard.get_start_method() != "fork"


def pass_state_to_children(worker: Any) -> None:
    """Call this before the pool starts, and before anything is written to shared memory."""
    app, *others = worker.pool.options["initargs"]
    worker.pool.options["initargs"] = _AppWithState(app), *others


class _AppWithState:
    """Is unpickled as the app itself, with the state that the main process has at that time."""

    def __init__(self, app: Any) -> None:
        from billiard.heap import Arena  # a worker that forks does not depend on it

        self._app = app
        self._arena = Arena(SharedMemory.BYTES)
        shared_memory(app).use(self._arena.buffer)

    def __reduce__(self) -> tuple[Any, ...]:
        state = app_state(self._app)
        fields = {name: getattr(state, name) for name in _INHERITED}
        address = b""
        with suppress(Exception):  # it may contain any object of the user's
            address = pickle.dumps(state.address)
        return _inherit, (self._app, self._arena, fields, address)


def _inherit(app: Any, arena: Any, fields: dict[str, Any], address: bytes) -> Any:
    """In the child, before Celery imports the tasks."""
    vars(app_state(app)).update(fields)
    shared_memory(app).use(arena.buffer)
    share_state_with_twins(app)
    worker_process_init.connect(partial(_set_up, app, address), weak=False)
    return app


def _set_up(app: Any, address: bytes, **_: Any) -> None:
    """In the child, once the user's modules can be imported."""
    state = app_state(app)
    with suppress(Exception):  # then this process finds the address by itself
        state.address = state.address or pickle.loads(address)
    for name in state.child_setup:
        resolve_name(name)(app)
