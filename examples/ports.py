"""Loopback ports for servers: nobody else gets one between the look and the server's start."""

from __future__ import annotations

import atexit
import random
import socket
import sys
import time
from collections import deque
from contextlib import ExitStack

#: Below those that systems give to outgoing connections, which begin at 32768 or higher.
PORTS = range(20_000, 22_000)
#: The nodes of a Redis Cluster talk to each other on their port plus this.
TO_BUS = 10_000

#: Released ports that no server gets yet, each with when it was released. A client may still look
#: for the server that was there, and would greet the next one.
_COOLING: deque[tuple[float, ExitStack]] = deque()
#: Seconds: longer than a worker of a test takes to stop. But not more ports than that for each
#: process, because there are not enough.
COOLS_FOR, COOLING_AT_ONCE = 60.0, 200

atexit.register(lambda: [sockets.close() for _, sockets in _COOLING])

#: The last ports of this process. kombu keeps its connections for as long as the process lives, by
#: their address. It would use one to an earlier server on the same port, and find it closed.
_USED: deque[int] = deque(maxlen=len(PORTS) // 2)

#: Not the generator that programs seed: two with the same seed would want the same ports.
_BY_CHANCE = random.SystemRandom()


class ReservedPort:
    """A free port, with the one for the bus of a cluster node, until :meth:`release`.

    On Linux, the kernel gives both to nobody but a server that names them, also while that server
    is down. Elsewhere, that would keep the server out too. So the UDP port of that number is held
    instead, which at least keeps out the other processes that use this class.

    Attributes:
        number: The port.
    """

    def __init__(self) -> None:
        self._sockets = ExitStack()
        while True:
            self.number = _BY_CHANCE.choice(PORTS)
            if self.number in _USED:
                continue
            with ExitStack() as both:
                try:
                    for port in (self.number, self.number + TO_BUS):
                        _bind(both.enter_context(socket.socket()), port)
                    if sys.platform != "linux":
                        both.close()
                        marker = both.enter_context(socket.socket(type=socket.SOCK_DGRAM))
                        marker.bind(("127.0.0.1", self.number))
                except OSError:  # somebody has one of them
                    continue
                self._sockets = both.pop_all()
                _USED.append(self.number)
                return

    def release(self) -> None:
        """Let others have it, after a while. Does nothing the second time."""
        now = time.monotonic()
        _COOLING.append((now, self._sockets.pop_all()))
        while len(_COOLING) > COOLING_AT_ONCE or _COOLING[0][0] + COOLS_FOR < now:
            _COOLING.popleft()[1].close()


def _bind(reserving: socket.socket, port: int) -> None:
    """Bind it alone; after that, a server may bind the port too, because this one never listens."""
    reserving.bind(("127.0.0.1", port))
    reserving.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
