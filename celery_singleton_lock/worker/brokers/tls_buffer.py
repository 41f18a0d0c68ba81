"""Takes the messages that TLS has read ahead.

TLS reads more from its socket than it was asked for, and no event notifies Celery's loop of the
rest. So the loop would take only one message at each event, and while runs wait, events are rare.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any


class TlsBuffer:
    """Empties the buffer of one connection at each round of Celery's event loop.

    Args:
        consumer: Celery's consumer, which is connected.
    """

    def __init__(self, consumer: Any) -> None:
        self._connection = consumer.connection
        self._ticks = set()
        sock = getattr(self._connection.connection, "sock", None)
        self._pending: Any = getattr(sock, "pending", None)  # only TLS has it
        if self._pending and consumer.hub:
            self._ticks = consumer.hub.on_tick
            self._ticks.add(self._read)

    def close(self) -> None:
        """Unregister from the event loop, because the connection is gone or the worker stops."""
        self._ticks.discard(self._read)

    def _read(self) -> None:
        """Receive the messages that TLS has buffered: no socket event wakes the loop for them."""
        with suppress(TimeoutError):
            while self._pending():
                self._connection.drain_events(timeout=0)
