"""The connections to one server that are not in use. A thread closes those that stay unused.

Otherwise a single periodic task would in time leave a connection in every process of every worker.
"""

from __future__ import annotations

import os
import threading
import time
from collections import deque
from contextlib import suppress
from typing import Any

from redis.exceptions import RedisError

from ....thread_safety.mutexes import SignalSafeEvent

#: Seconds without use after which a server or a proxy may have dropped a connection.
IDLE_AFTER = 1.0
#: Seconds without use after which it is closed. A process that holds a lock renews it sooner, and
#: so still has a connection for the release if the server accepts no new ones.
CLOSED_AFTER = 25.0
#: The same for the last connection, so that a quiet web server need not connect for each request.
#: Some load balancers silently drop a connection after four minutes.
LAST_CLOSED_AFTER = 230.0


class FreeList:
    """Any thread may use it. It has no mutex, which a fork or a signal could leave locked.

    Attributes:
        era: Grows with each :meth:`close`. A connection that was taken in an earlier era is closed
            when it comes back.
    """

    #: Whether :data:`LAST_CLOSED_AFTER` applies. Not in pool processes, of which there are many.
    keeps_last = True

    def __init__(self) -> None:
        self.era = 0
        self._start_empty()

    def _start_empty(self) -> None:
        self._pid = os.getpid()
        #: Each connection with when it was last used, by the monotonic clock; the oldest first.
        self._entries: deque[tuple[Any, float]] = deque()
        #: Wakes the thread; ``None`` if there is none.
        self._closer: SignalSafeEvent | None = None

    def take(self) -> tuple[Any, bool]:
        """The connection that was used last, or ``None``, and whether it has been idle."""
        if self._pid != os.getpid():
            self.close()
        while True:
            try:
                connection, since = self._entries.pop()
            except IndexError:
                return None, False
            unused_for = time.monotonic() - since
            if unused_for < IDLE_AFTER:
                return connection, False
            # The thread may not have run, as in a process that is frozen between requests.
            if unused_for < self._closed_after(is_last=True) and _is_open(connection):
                return connection, True
            connection.disconnect()

    def put(self, connection: Any, era: int) -> None:
        """Add a connection, unless :meth:`close` was called since ``era``."""
        if era != self.era:
            connection.disconnect()
            return
        self._entries.append((connection, time.monotonic()))
        if self._closer is None:
            self._start_closer()

    def close(self) -> None:
        """Close all connections in the list, and end its thread."""
        if self._pid != os.getpid():
            self._start_empty()  # the parent process still uses these connections
        self.era += 1
        closer, self._closer = self._closer, None
        if closer:
            closer.set()
        with suppress(IndexError):  # another thread may take or close them at the same time
            while True:
                connection, _ = self._entries.pop()
                connection.disconnect()

    def _closed_after(self, is_last: bool) -> float:
        return LAST_CLOSED_AFTER if is_last and self.keeps_last else CLOSED_AFTER

    def _start_closer(self) -> None:
        closer = SignalSafeEvent()
        self._closer = closer
        with suppress(RuntimeError):  # Python is exiting, or may have no more threads
            threading.Thread(
                target=self._close_unused, args=(closer,), name="singleton-idle", daemon=True
            ).start()

    def _close_unused(self, closer: SignalSafeEvent) -> None:
        """The thread's loop. With eventlet, a forked child has a copy of it, which has to end."""
        left = CLOSED_AFTER
        while self._closer is closer and not closer.wait(left) and self._pid == os.getpid():
            try:
                _, since = self._entries[0]
                closed_at = since + self._closed_after(is_last=len(self._entries) == 1)
                # No longer than this, because more connections may come back meanwhile.
                left = min(CLOSED_AFTER, closed_at - time.monotonic())
                if left <= 0:
                    connection, _ = self._entries.popleft()
                    connection.disconnect()
            except IndexError:
                self._closer = None
                if self._entries:  # one has come back just now
                    self._closer = closer


def _is_open(connection: Any) -> bool:
    """If the server has closed a connection, there is something to read."""
    try:
        return not connection.can_read(timeout=0)
    except (RedisError, OSError):
        return False
