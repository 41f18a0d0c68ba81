"""A Redis as a provider runs it: a primary and a replica, behind one address that can move."""

from __future__ import annotations

import math
import select
import signal
import socket
import threading
import time
from collections import deque
from contextlib import ExitStack, suppress

from redis_server import RedisServer
from support.waiting import wait_until


class Relay:
    """Passes connections on to a loopback port.

    Attributes:
        port: Its own.
        lag: Seconds by which it holds back what the server sends.
        is_cut: Whether it passes nothing on in either direction, not even a close.
    """

    def __init__(self, upstream: int) -> None:
        self.lag = 0.0
        self.is_cut = False
        self._upstream = upstream
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        #: Each socket → the one that gets what it says.
        self._peers: dict[socket.socket, socket.socket] = {}
        #: Each socket to the server → what it has said, and when.
        self._held: dict[socket.socket, deque[tuple[float, bytes]]] = {}
        self._caught_up_to = 0.0
        self._mutex = threading.Lock()
        self._is_stopped = False
        self._thread = threading.Thread(target=self._run, name="relay", daemon=True)
        self._thread.start()

    def catch_up(self) -> None:
        """Pass on what it holds back now, but nothing later."""
        self._caught_up_to = time.monotonic()

    def move_to(self, upstream: int) -> None:
        """End all connections, and lead new ones to this port, without any fault."""
        with self._mutex:
            self._upstream, self.lag, self.is_cut = upstream, 0.0, False
            while self._peers:
                self._end(next(iter(self._peers)))

    def stop(self) -> None:
        """End it, with all connections."""
        self._is_stopped = True
        self._thread.join()
        self.move_to(0)
        self._listener.close()

    def _run(self) -> None:
        while not self._is_stopped:
            with suppress(OSError, ValueError):  # move_to() may close a socket meanwhile
                watched = [] if self.is_cut else [self._listener, *self._peers.copy()]
                readable, _, _ = select.select(watched, [], [], 0.005)
                with self._mutex:
                    if not self.is_cut:
                        self._serve(readable)

    def _serve(self, readable: list[socket.socket]) -> None:
        for source in readable:
            if source is self._listener:
                self._accept()
            elif source in self._peers:
                self._read(source)
        due = max(time.monotonic() - self.lag, self._caught_up_to)
        for server, held in self._held.items():
            while held and held[0][0] <= due:
                self._peers[server].sendall(held.popleft()[1])

    def _accept(self) -> None:
        client, _ = self._listener.accept()
        server = socket.create_connection(("127.0.0.1", self._upstream))
        for end in client, server:
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._peers |= {client: server, server: client}
        self._held[server] = deque()

    def _read(self, source: socket.socket) -> None:
        data = b""
        with suppress(OSError):
            data = source.recv(1 << 16)
        if not data:
            self._end(source)
        elif source in self._held:
            self._held[source].append((time.monotonic(), data))
        else:
            self._peers[source].sendall(data)

    def _end(self, one: socket.socket) -> None:
        for end in one, self._peers[one]:
            del self._peers[end]
            self._held.pop(end, None)
            end.close()


class ManagedRedis:
    """Its methods return when the primary has noticed what they do, if it can.

    Attributes:
        primary: The server that the address leads to.
        replica: The other one.
        link: Between the two.
    """

    def __init__(self) -> None:
        self._all = ExitStack()
        self.primary, self.replica = (
            self._all.enter_context(RedisServer("--repl-diskless-sync-delay", "0")) for _ in "ab"
        )
        self._address, self.link = Relay(self.primary.port), Relay(self.primary.port)
        self._all.callback(self._address.stop)
        self._all.callback(self.link.stop)
        self.follow()

    def url(self) -> str:
        """The one address."""
        return f"redis://127.0.0.1:{self._address.port}/0"

    def follow(self) -> None:
        """Have the replica copy the primary."""
        self._connect()
        with self.primary.client() as client:
            wait_until(lambda: client.set("test", 1) and client.wait(1, 100), "it is replicating")

    def recover(self) -> None:
        """End a hang, a lag or a cut."""
        self.replica.process.send_signal(signal.SIGCONT)
        self.link.lag, self.link.is_cut = 0.0, False
        self.follow()

    def hang(self) -> None:
        """Freeze the replica, which stays connected."""
        self.replica.process.send_signal(signal.SIGSTOP)

    def stall(self) -> None:
        """Hold back all that the primary sends, until :meth:`creep`."""
        self.link.lag = math.inf

    def creep(self) -> None:
        """Let a stalled replica get what has been written so far, and report that."""
        with self.primary.client() as client:
            client.set("test", 1)
            written = client.info()["master_repl_offset"]
            client.wait(1, 1)  # asks it for its offset

        def has_reported() -> bool:
            self.link.catch_up()
            return self._listed()[0]["offset"] >= written

        wait_until(has_reported, "its offset has moved")

    def leave(self) -> None:
        """Restart the replica as an empty server that copies nobody."""
        self.replica.restart()
        self._await_no_replica()

    def load(self, seconds: int) -> None:
        """Restart the replica. It needs so long to load its copy."""
        self.leave()
        with self.primary.client() as client:
            client.mset({f"data:{number}": 1 for number in range(seconds * 10)})
        with self.replica.client() as client:
            client.config_set("key-load-delay", 100_000)
        self._connect()
        wait_until(lambda: [r for r in self._listed() if r["state"] == "online"], "it is loading")

    def promote(self) -> None:
        """Make the replica a primary. The address still leads to the old one."""
        with self.replica.client() as client:
            client.replicaof("NO", "ONE")
        if not self.link.is_cut:
            self._await_no_replica()

    def move_address(self) -> None:
        """Have the address lead to the promoted replica, which has no replica yet."""
        self.primary, self.replica = self.replica, self.primary
        self._address.move_to(self.primary.port)
        self.link.move_to(self.primary.port)

    def fail_over(self) -> None:
        """A whole failover, after which the old primary is the replica."""
        self.promote()
        self.move_address()
        self.follow()

    def close(self) -> None:
        """End both servers."""
        self._all.close()

    def _connect(self) -> None:
        with self.replica.client() as client:
            client.replicaof("127.0.0.1", self.link.port)

    def _listed(self) -> list[dict]:
        with self.primary.client() as client:
            about = client.info("replication")
        return [about[f"slave{number}"] for number in range(about["connected_slaves"])]

    def _await_no_replica(self) -> None:
        wait_until(lambda: not self._listed(), "the replica has disconnected")
