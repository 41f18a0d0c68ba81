"""How threads sleep until a lock is handed over, and how a process learns to which of its runs."""

from __future__ import annotations

import time
from collections import defaultdict, deque
from collections.abc import Callable

from ....mutexes import SignalSafeEvent


class Wakeups:
    """The sleeping threads, and the wake-ups that processes have not read yet."""

    def __init__(self) -> None:
        #: Name of a process → lock keys, each with an owner token or the announcement of an expiry.
        self.unread: defaultdict[str, deque[tuple[str, str]]] = defaultdict(deque)
        #: One for each sleeping thread.
        self._events: set[SignalSafeEvent] = set()

    def send(self, process_name: str, key: str, word: str) -> None:
        """Wake the sleeping threads. For a parked run, first leave ``word`` for its process."""
        if process_name:
            self.unread[process_name].append((key, word))
        for event in tuple(self._events):
            event.set()

    def read(self, process_name: str) -> tuple[str, str] | None:
        """Take the oldest wake-up of this process; ``None`` if there is none."""
        unread = self.unread.pop(process_name, None)
        if not unread:
            return None
        first = unread.popleft()
        if unread:
            self.unread[process_name] = unread
        return first

    def wait_until(self, is_so: Callable[[], bool], seconds: float) -> None:
        """Wait until ``is_so()``, at most so long. The caller must not have the store's mutex."""
        event = SignalSafeEvent()
        until = time.monotonic() + seconds
        try:
            self._events.add(event)  # before the first look, so that no change is missed
            while not is_so() and (left := until - time.monotonic()) > 0:
                event.wait(left)
        finally:
            self._events.discard(event)
