"""How a wake-up gets from the thread that listens to the store into Celery's event loop."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from queue import SimpleQueue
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
        self._wakeups: SimpleQueue[tuple[str, str]] = SimpleQueue()
        self._pipe: tuple[int, int] | None = None

    @property
    def has_loop(self) -> bool:
        """Whether wake-ups are handled in an event loop."""
        return self._pipe is not None

    def attach_to_loop(self, hub: Any) -> None:
        """Handle wake-ups in this event loop from now on."""
        if self._pipe is None:
            self._pipe = os.pipe()
            for each in self._pipe:
                os.set_blocking(each, False)
        hub.add_reader(self._pipe[0], self._drain)

    def put(self, key: str, word: str) -> None:
        """Have a wake-up handled. Any thread may call this, but not while it has the mutex."""
        with self._mutex:
            if self._pipe:
                self._wakeups.put((key, word))
                with suppress(OSError):  # the pipe is full, so the loop will look anyway
                    os.write(self._pipe[1], b".")
                return
        self._handle(key, word)

    def _drain(self) -> None:
        """In the event loop: empty the pipe, and handle all wake-ups."""
        if self._pipe:
            with suppress(BlockingIOError):
                os.read(self._pipe[0], 1 << 16)
        while not self._wakeups.empty():
            self._handle(*self._wakeups.get())

    def close(self, hub: Any) -> None:
        """Leave the event loop, if there is one, and close the pipe."""
        with self._mutex:
            pipe, self._pipe = self._pipe, None
        if pipe:
            if hub:
                hub.remove_reader(pipe[0])
            for each in pipe:
                os.close(each)
