"""How a wake-up gets from the thread that listens to the store into Celery's event loop."""

from __future__ import annotations

import os
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from ...thread_safety.mutexes import new_mutex


class WakeupPipe:
    """Has functions called in Celery's event loop, or at once if the worker has none."""

    def __init__(self) -> None:
        self._mutex = new_mutex()  # keeps a thread from writing to a closed pipe
        #: Each with the lock key if it is a wake-up, and the time at which it came.
        self._calls: deque[tuple[Callable[[], object], str, float]] = deque()
        self._pipe: tuple[int, int] | None = None
        self._loop_thread = threading.get_ident()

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

    def call(self, function: Callable[[], object], key: str = "") -> None:
        """Any thread may call this. Before 5.7, Celery's own way may take a second."""
        with self._mutex:
            if self._pipe:
                self._calls.append((function, key, time.monotonic()))
                with suppress(OSError):  # the pipe is full, so the loop will look anyway
                    os.write(self._pipe[1], b".")
                return
        function()

    def in_loop(self, function: Callable[..., object], *args: Any) -> None:
        """Like :meth:`call`, but at once if this is the loop's thread."""
        if threading.get_ident() == self._loop_thread:
            function(*args)
        else:
            self.call(partial(function, *args))

    def late(self, seconds: float) -> list[str]:
        """The locks whose wake-ups have waited for so long, because a body blocks the loop."""
        return [key for _, key, at in list(self._calls) if key and at < time.monotonic() - seconds]

    def _drain(self) -> None:
        """In the event loop: empty the pipe, and handle all that has come."""
        if self._pipe:
            with suppress(BlockingIOError):
                os.read(self._pipe[0], 1 << 16)
        while self._calls:
            call, *_ = self._calls.popleft()
            call()

    def close(self, hub: Any) -> None:
        """Leave the event loop, if there is one, and close the pipe."""
        with self._mutex:
            pipe, self._pipe = self._pipe, None
        if pipe:
            if hub:
                hub.remove_reader(pipe[0])
            for end in pipe:
                os.close(end)
