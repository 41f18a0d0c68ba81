"""What a stopping worker does about the runs that it has given to its pool.

Runs that wait in the main process are handed back by ``waiting/step``.
"""

from __future__ import annotations

from typing import Any

from celery import bootsteps
from celery.worker import state

from ..app.shared_memory import SHARED_MEMORY
from ..celery_glue.internals import keep_if_sent_to_child
from ..options.lock_options import is_enabled
from .request import SingletonRequest


class ShutdownStep(bootsteps.StartStopStep):
    """Notifies the runs in the pool that the worker stops.

    Celery stops this step before the pool, which then waits for all runs to end. A run that waits
    in its slot has to leave it.
    """

    requires = ("celery.worker.components:Pool",)

    def include_if(self, worker: Any) -> bool:
        """Leave this step out if ``singleton_enabled`` is False."""
        return is_enabled(worker.app)

    def create(self, worker: Any) -> None:
        """Forget that an earlier worker in this process has stopped, as happens in tests."""
        SHARED_MEMORY.get(worker.app).status.is_stopping = False

    def close(self, _worker: Any) -> None:
        """Celery's first hook in a shutdown, before it discards the runs that have not started."""
        for request in tuple(state.reserved_requests):
            if isinstance(request, SingletonRequest):
                keep_if_sent_to_child(request)

    def stop(self, worker: Any) -> None:
        """Notify the runs that wait in their slots that the worker stops."""
        SHARED_MEMORY.get(worker.app).status.is_stopping = True

    terminate = stop
