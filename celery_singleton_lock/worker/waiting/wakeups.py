"""How a wake-up gets from the thread that listens to the store into Celery's event loop."""

from __future__ import annotations

import os
import time
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from typing import Any


class WakeupPipe:
    """Has wake-ups handled in Celery's event loop, or at once if the worker has none.

    Args:
        mutex: That of :class:`Parking`. It keeps a thread from writing to a closed pipe.
        handle: Gets the lock key, and what the store has sent for it.
    """

    def __init__(
        self, mutex: AbstractContextManager[Any], handle: Callable[[str, str], None]
    ) -> None:
        self._mutex, self._handle = mutex, handle
        #: Each with the time at which it came.
        self._wakeups: deque[tuple[str, str, float]] = deque()
        self._calls: deque[Callable[[], None]] = deque()
        self._pipe: tuple[int, int] | None = None

    @property
    def has_loop(self) -> bool:
        """Whether wake-ups are handled in an event loop."""
        return self._pipe is not None

    def attach_to_loop(self, hub: Any) -> None:
        """Handle wake-ups in this event loop from now on."""
        if self._pipe is None:
            self._pipe = os.pipe()
            for end in self._pipe:
                os.set_blocking(end, False)
        hub.add_reader(self._pipe[0], self._drain)

    def put(self, key: str, word: str) -> None:
        """Have a wake-up handled. Any thread may call this, but not while it has the mutex."""
        if not self._pass_to_loop(self._wakeups, (key, word, time.monotonic())):
            self._handle(key, word)

    def call(self, function: Callable[[], None]) -> None:
        """Like :meth:`put`, for any function. Before 5.7, Celery's own way may take a second."""
        if not self._pass_to_loop(self._calls, function):
            function()

    def _pass_to_loop(self, items: deque[Any], item: Any) -> bool:
        with self._mutex:
            if self._pipe:
                items.append(item)
                with suppress(OSError):  # the pipe is full, so the loop will look anyway
                    os.write(self._pipe[1], b".")
            return self._pipe is not None

    def late(self, seconds: float) -> list[str]:
        """The locks whose wake-ups have waited for so long, because a body blocks the loop."""
        return [key for key, _, at in list(self._wakeups) if at < time.monotonic() - seconds]

    def _drain(self) -> None:
        """In the event loop: empty the pipe, and handle all that has come."""
        if self._pipe:
            with suppress(BlockingIOError):
                os.read(self._pipe[0], 1 << 16)
        while self._calls or self._wakeups:
            if self._calls:
                self._calls.popleft()()
            else:
                self._handle(*self._wakeups.popleft()[:2])

    def close(self, hub: Any) -> None:
        """Leave the event loop, if there is one, and close the pipe."""
        with self._mutex:
            pipe, self._pipe = self._pipe, None
        if pipe:
            if hub:
                hub.remove_reader(pipe[0])
            for end in pipe:
                os.close(end)
