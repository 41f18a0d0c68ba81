"""How a coroutine calls the store, which blocks.

Each call has a thread of its own. In the loop's executor, waiting calls could take all threads, and
the release that they wait for would never get one.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from contextvars import copy_context
from typing import TypeVar

T = TypeVar("T")


def start_thread(function: Callable[[], T], daemon: bool = True) -> Future[T]:
    """Call a function in a new thread, with this context. Nothing can cancel that."""
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(function())
        except BaseException as error:  # noqa: BLE001 -- whoever awaits it gets it
            future.set_exception(error)

    run_here = copy_context().run
    threading.Thread(target=run_here, args=(run,), name="singleton-async", daemon=daemon).start()
    return future


async def in_thread(function: Callable[[], T]) -> T:
    """Call a function in a new thread. If the caller is cancelled, the thread ends without it."""
    return await asyncio.wrap_future(start_thread(function))


async def to_the_end(function: Callable[[], T]) -> T:
    """Like :func:`in_thread`, but a cancelled caller first waits until the function has ended.

    It does so only once, because anyio cancels a task again in each round of the loop.
    """
    future = start_thread(function, daemon=False)  # the process waits for it, too
    try:
        return await asyncio.wrap_future(future)
    except asyncio.CancelledError:
        with suppress(Exception):
            await asyncio.wrap_future(future)
        raise
