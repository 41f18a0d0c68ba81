"""How a coroutine calls the store, which blocks.

In the loop's executor, waiting calls could take all threads, and the release that they wait for
would never get one. A ``ThreadPoolExecutor`` of our own would keep its threads for ever, and refuse
a release once the main thread has ended.
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import copy_context
from functools import partial
from typing import Any, NamedTuple, TypeVar

from ..text.loggers import get_logger
from ..thread_safety.mutexes import new_mutex

logger = get_logger(__name__)

T = TypeVar("T")


class _Call(NamedTuple):
    function: Callable[[], Any]
    future: Future[Any]


class Threads:
    """Makes calls in order, in at most so many threads. A thread ends when no call is left."""

    def __init__(self, most: int = 1, daemon: bool = False) -> None:
        self._most = most
        self._daemon = daemon
        self._mutex = new_mutex()
        self._threads: set[threading.Thread] = set()
        self._calls: deque[_Call] = deque()

    def submit(self, function: Callable[[], T]) -> Future[T]:
        """Call a function with this context. Nothing can cancel that."""
        call = _Call(partial(copy_context().run, function), Future())
        call.future.set_running_or_notify_cancel()
        with self._mutex:
            if len(self._threads) < self._most:
                thread = threading.Thread(
                    target=self._run, args=(call,), name="singleton-async", daemon=self._daemon
                )
                thread.start()
                self._threads.add(thread)  # only now, because start() may raise
            else:
                self._calls.append(call)
        return call.future

    def submit_if_free(self, function: Callable[[], T]) -> Future[T] | None:
        """Call a function only if it need not wait for a thread."""
        with self._mutex:
            return self.submit(function) if len(self._threads) < self._most else None

    def _run(self, call: _Call | None) -> None:
        while call:
            try:
                call.future.set_result(call.function())
            except BaseException as error:  # noqa: BLE001 -- whoever awaits it gets it
                call.future.set_exception(error)
            call = self._next_call()

    def _next_call(self) -> _Call | None:
        with self._mutex:
            if self._calls:
                return self._calls.popleft()
            self._threads.discard(threading.current_thread())
            return None


async def to_the_end(future: Future[T]) -> T:
    """Await a call in a thread. A cancelled caller first waits until the call has ended.

    It does so only once, because anyio cancels a task again in each round of the loop.
    """
    try:
        return await asyncio.wrap_future(future)
    except asyncio.CancelledError:
        try:
            await asyncio.wrap_future(future)
        except Exception as error:  # noqa: BLE001 -- the cancellation is what to raise
            logger.debug("A call to the store failed after its caller was cancelled: %r", error)
        raise
