"""Gives spawned pool processes what forked ones inherit. Spawning is the default on macOS.

Celery pickles the app for each such process, but only with its settings.
"""

from __future__ import annotations

import pickle
from functools import partial
from pkgutil import resolve_name
from typing import Any

import billiard
from celery.signals import worker_process_init

from ..app.locks import CACHED_LOCKS
from ..app.shared_memory import SHARED_MEMORY, SharedMemory
from ..app.this_worker import THIS_WORKER, ThisWorker
from ..celery_glue.state import share_state_with_twins
from ..text.loggers import get_logger
from .pools import has_child_processes

logger = get_logger(__name__)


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
        SHARED_MEMORY.get(app).use(self._arena.buffer)

    def __reduce__(self) -> tuple[Any, ...]:
        address = b""
        try:
            address = pickle.dumps(CACHED_LOCKS.get(self._app).address)
        except Exception as error:  # noqa: BLE001 -- it may contain any object of the user's
            logger.debug(
                "Could not pickle the store's address for a pool process: %s", type(error).__name__
            )
        return _inherit, (self._app, self._arena, THIS_WORKER.get(self._app), address)


def _inherit(app: Any, arena: Any, this_worker: ThisWorker, address: bytes) -> Any:
    """In the child, before Celery imports the tasks."""
    THIS_WORKER.set(app, this_worker)
    SHARED_MEMORY.get(app).use(arena.buffer)
    share_state_with_twins(app)
    worker_process_init.connect(partial(_set_up, app, address), weak=False)
    return app


def _set_up(app: Any, address: bytes, **_: Any) -> None:
    """In the child, once the user's modules can be imported."""
    cached = CACHED_LOCKS.get(app)
    try:
        cached.address = cached.address or pickle.loads(address)
    except Exception as error:  # noqa: BLE001 -- then this process finds the address by itself
        logger.debug("Could not unpickle the store's address: %s", type(error).__name__)
    for name, args in THIS_WORKER.get(app).child_setup.items():
        resolve_name(name)(app, *args)
