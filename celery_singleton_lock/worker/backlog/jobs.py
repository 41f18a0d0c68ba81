"""How a worker's main loop calls the broker about backlogs, without standing still for long."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

from ...app.background import BackgroundJobs, job_name
from ...celery_glue.state import StateKey
from ...locking.stores.refusals import Refusals, is_denied_by_amqp
from ...thread_safety.forks import without_forks
from ...thread_safety.mutexes import new_mutex
from ..brokers.base import BacklogRefusedError
from . import open_broker

#: Seconds for which the main loop may work on backlogs in one go.
BLOCKS_FOR = 0.2

#: Of a consumer: the thread that calls the broker, and outlasts the connection.
_THREAD = StateKey(BackgroundJobs)


class BrokerJobs:
    """The jobs and timers of one connection to the broker. Only the main loop may call it.

    Args:
        consumer: Celery's consumer, which is connected.
        in_loop: Has a function called in the main loop. Any thread may use it.

    Attributes:
        broker: The backlogs in that broker.
        refusals: Logs the errors of that broker.
        is_over: Whether the connection is gone. No timer fires then, and no answer is passed on.
        undisturbed: Keeps all jobs and timers out of a ``with`` block. With gevent and eventlet,
            each timer is a greenlet, so it would run while the main loop waits for Redis, and the
            other way round. Hold it from the choice of the calls that leave until they have left,
            or they could end up behind later ones that were fetched meanwhile. Take it before the
            mutex of :class:`Parking`.
    """

    def __init__(self, consumer: Any, in_loop: Callable[[Callable[[], None]], None]) -> None:
        self._consumer = consumer
        self._in_loop = in_loop
        self.broker = open_broker(consumer.app, consumer.connection)
        self.refusals = Refusals(
            "calls in a long line for a lock may be delayed or start out of order"
        )
        self.is_over = False
        # A broker with a thread lets nobody else wait for an answer.
        self.undisturbed: AbstractContextManager[Any] = (
            nullcontext() if self.broker.needs_thread else new_mutex()
        )
        self._thread = _THREAD.get(consumer)
        #: What the main loop has to do because a job has ended.
        self._results: deque[Callable[[], None]] = deque()
        self._stop_by: float | None = None

    def later(self, seconds: float, call: Callable[[], None]) -> None:
        """Have Celery's timer call a function."""

        def when_due() -> None:
            with self.undisturbed:
                if not self.is_over:
                    call()

        self._consumer.timer.call_after(seconds, when_due)

    def wake_loop(self) -> None:
        """Have the main loop do what a timer has left for it now, and not at its next timer."""
        self._in_loop(lambda: None)

    def run(
        self, job: Callable[[], Any], then: Callable[[Any], None], else_: Callable[[Any], None]
    ) -> None:
        """Call the broker. Pass its answer to ``then``, or an error to ``else_``, in the loop."""

        def run() -> None:
            try:
                self._results.append(partial(then, job()))
                self.refusals.note_success(job_name(job))
            except Exception as error:  # noqa: BLE001 -- whatever the broker's client raises
                # Many workers may want to read the list of backlogs. And a user need not be allowed
                # to have any: the mover warns of that when a line gets long.
                is_expected = isinstance(error, (TimeoutError, BacklogRefusedError))
                if not (is_expected or is_denied_by_amqp(error)):
                    self.refusals.log(error, job_name(job))
                self._results.append(partial(else_, error))
                self.broker.close()

        def run_in_thread() -> None:
            with without_forks():
                run()
            if self._stop_by is None:
                self._in_loop(self._finish)

        if not self.broker.needs_thread:
            with self.undisturbed:
                run()
                self._finish()
        elif self._stop_by is not None:
            self._thread.run(run_in_thread).wait(max(0.0, self._stop_by - time.monotonic()))
            self._finish()
        else:
            self._thread.run(run_in_thread)

    def wait(self, seconds: float) -> None:
        """Block until all jobs have ended, for so long at most, and pass their answers on."""
        if self.broker.needs_thread:
            self._thread.run(lambda: None).wait(seconds)
            self._finish()

    def _finish(self) -> None:
        while self._results and not self.is_over:
            self._results.popleft()()

    def stop_within(self, seconds: float) -> None:
        """Have :meth:`run` wait for its jobs, for so long in all, because the loop has ended."""
        self._stop_by = time.monotonic() + seconds

    @property
    def is_stopping(self) -> bool:
        """Whether :meth:`stop_within` was called."""
        return self._stop_by is not None

    def close(self) -> None:
        """Do nothing more. The broker delivers again what was about to leave."""
        self.is_over = True
        if self.broker.needs_thread:
            self._thread.run(self.broker.close)
