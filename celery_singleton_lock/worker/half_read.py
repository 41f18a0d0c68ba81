"""A prefork worker reads each child's report to its end, even if its loop ends meanwhile.

An error with its traceback, as from each requeued run, is large enough to come in parts. When the
connection is lost, or the worker stops before Celery 5.7, Celery forgets the part that it has, and
takes the rest for a new report. It then never learns that the run has ended, so the message is
delivered again, and the child gets no more tasks, or delays the shutdown by 30 s.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from celery import bootsteps

from ..celery_glue.internals import half_read_reports
from ..options.lock_options import is_enabled

#: Seconds for which the worker waits for the rest. A child may have been killed as it wrote.
LONGEST_WAIT = 10.0


class HalfReadStep(bootsteps.StartStopStep):
    """Finishes reading before Celery resets its loop, and before it stops the pool."""

    requires = ("celery.worker.components:Pool",)

    def include_if(self, worker: Any) -> bool:
        """Leave this step out if the worker has no loop, or ``singleton_enabled`` is False."""
        return is_enabled(worker.app) and worker.use_eventloop

    def start(self, worker: Any) -> None:
        """Celery's hook, before the loop begins."""
        worker.hub.reset = partial(_finish_and_reset, worker.hub, worker.hub.reset)

    def close(self, worker: Any) -> None:
        """Celery's first hook in a shutdown. Since 5.6, it does not reset its loop for that."""
        _finish_reading(worker.hub)


def _finish_and_reset(hub: Any, reset: Callable[[], None]) -> None:
    try:
        _finish_reading(hub)
    finally:
        reset()


def _finish_reading(hub: Any) -> None:
    give_up_at = time.monotonic() + LONGEST_WAIT
    for reader in half_read_reports(hub):
        with suppress(OSError, EOFError):  # its child is gone
            for _ in reader:
                if time.monotonic() >= give_up_at:
                    break
                time.sleep(0.001)
