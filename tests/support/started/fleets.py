"""Several Redis servers that belong together: a primary that Sentinel watches, and a cluster."""

from __future__ import annotations

import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import redis
from redis.crc import key_slot

from ports import TO_BUS, ReservedPort
from redis_server import END_WITH_PARENT, RedisServer
from support.waiting import wait_until

SLOTS = 16_384
#: Milliseconds after which others take a server for dead: as long as nobody has harmed a primary,
#: it is only late, on a busy machine; and from then on.
PATIENCE_MS, HASTE_MS = 600_000, {"sentinel": 700, "cluster": 1000}


class Node:
    """A server that can be killed and come back as a replica, at one port all the time.

    Args:
        *options: As on redis-server's command line.
        late: Seconds by which its replicas learn of what it does later than its clients.

    Attributes:
        port: Its port for everybody.
        options: With which it comes back.
        server: The process of now.
        before_harm: Called with it before it is killed, stopped or cut off.
    """

    before_harm: Callable[[Node], object] = staticmethod(lambda node: None)

    def __init__(self, *options: str, late: float = 0.0) -> None:
        self._late = late
        self._proxy: subprocess.Popen[bytes] | None = None
        self._reserved = [ReservedPort() for _ in range(2 if late else 1)]
        # Behind a proxy, the server has a port that only the proxy knows.
        self.port, own_port = self._reserved[0].number, self._reserved[-1].number
        if late:
            announced = ("--replica-announce-port", str(self.port))
            options = (*options, *announced, "--replica-announce-ip", "127.0.0.1")
            if "--cluster-enabled" in options:
                bus = str(own_port + TO_BUS)
                announced = ("--cluster-announce-port", str(self.port))
                options = (*options, *announced, "--cluster-announce-bus-port", bus)
        self.options = options
        self.server = RedisServer(*options, port=own_port)
        self._start_proxy()

    def client(self, **kwargs: Any) -> redis.Redis:
        """A client that decodes to str."""
        return self.server.client(**kwargs)

    def kill(self) -> None:
        """End it, and what is on its way to the replicas."""
        self.before_harm(self)
        self._kill()

    def stop(self) -> None:
        """End it for good."""
        self._kill()
        self.server.stop()
        for port in self._reserved:
            port.release()

    def come_back(self, behind: Node | None = None) -> None:
        """Start anew, empty, as a replica of this one. A node of a cluster knows its place."""
        more = ("--replicaof", "127.0.0.1", str(behind.port)) if behind else ()
        self.server.options = (*self.options, *more)
        self.server.restart()
        self._start_proxy()

    def signal(self, name: str) -> None:
        """To the server process."""
        if name == "SIGSTOP":
            self.before_harm(self)
        self.server.process.send_signal(signal.Signals[name])

    def cut_off(self) -> None:
        """From other servers, until :meth:`join_again`. Clients still reach it."""
        assert self._proxy, "only one that is late has a proxy"
        self.before_harm(self)
        self._proxy.send_signal(signal.SIGUSR1)

    def join_again(self) -> None:
        """End :meth:`cut_off`."""
        assert self._proxy
        self._proxy.send_signal(signal.SIGUSR2)

    def copies(self) -> int:
        """How many replicas have reported to it that they have its data."""
        with self.client() as client:
            # One that still loads its first copy is listed with an offset of 0.
            return sum(int(offset) > 0 for *_, offset in client.role()[2])

    @property
    def is_running(self) -> bool:
        """Whether there is a process, be it a stopped one."""
        return self.server.process.poll() is None

    def _kill(self) -> None:
        if self._proxy:
            self._proxy.kill()
            self._proxy.wait()
        self.server.kill()

    def _start_proxy(self) -> None:
        if not self._late:
            return
        words = Path(__file__).with_name("lagging_proxy.py"), self.port, self.server.port
        self._proxy = subprocess.Popen(
            [sys.executable, *map(str, words), str(self._late)], preexec_fn=END_WITH_PARENT
        )
        wait_until(lambda: _listens(self.port), "the proxy is there")


class _Fleet:
    """Servers that end together."""

    def __init__(self) -> None:
        self._all = ExitStack()

    def stop(self) -> None:
        """End all of them."""
        self._all.close()

    def _start(self, *options: str, late: float = 0.0) -> Node:
        node = Node(*options, late=late)
        self._all.callback(node.stop)
        return node

    def __exit__(self, *_: object) -> None:
        self.stop()


class _Sentinel(RedisServer):
    """One that watches the primary at this port."""

    def __init__(self, primary_port: int) -> None:
        self._watched = primary_port
        super().__init__()

    def log(self) -> str:
        """What it has seen and done."""
        return Path(self._folder, "log").read_text("utf-8")

    @property
    def _configuration(self) -> Path:
        return Path(self._folder, "sentinel.conf")

    def _arguments(self) -> list[str]:
        where = ["--port", str(self.port), "--bind", "127.0.0.1"]
        return [str(self._configuration), "--sentinel", *where]

    def _start(self) -> None:
        name = SentinelFleet.name
        self._configuration.write_text(
            f"sentinel monitor {name} 127.0.0.1 {self._watched} 2\n"
            f"sentinel down-after-milliseconds {name} {PATIENCE_MS}\n"
            f"sentinel failover-timeout {name} 3000\n"
            f'logfile "{self._folder}/log"\n'
        )
        super()._start()


class SentinelFleet(_Fleet):
    """A primary with replicas, and three Sentinels that agree soon.

    Args:
        priorities: The ``replica-priority`` of each replica.
        late: Seconds by which they learn of what the primary does later than its clients.

    Attributes:
        servers: The primary that was, and its replicas.
    """

    name = "locks"

    def __init__(self, priorities: Sequence[int] = (100, 100), late: float = 0.0) -> None:
        super().__init__()
        options = ("--repl-diskless-sync-delay", "0")
        primary = self._start(*options, late=late)
        self.servers = [primary] + [
            self._start(
                *options,
                *("--replicaof", "127.0.0.1", str(primary.port)),
                *("--replica-priority", str(priority)),
                late=late,
            )
            for priority in priorities
        ]
        self.sentinels = [self._all.enter_context(_Sentinel(primary.port)) for _ in range(3)]
        wait_until(lambda: primary.copies() == len(priorities), "the replicas are there")
        wait_until(self.is_settled, "the Sentinels agree")
        for server in self.servers:
            server.before_harm = self._watch_closely

    def __enter__(self) -> SentinelFleet:
        return self

    def url(self, database: int = 0) -> str:
        """Its address, as the lock store takes it."""
        hosts = ",".join(f"127.0.0.1:{sentinel.port}" for sentinel in self.sentinels)
        return f"redis+sentinel://{hosts}/{self.name}/{database}"

    def celery_url(self, database: int = 0) -> str:
        """Its address, as Celery takes it, which wants the name besides."""
        return ";".join(
            f"sentinel://127.0.0.1:{sentinel.port}/{database}" for sentinel in self.sentinels
        )

    def primary(self) -> Node:
        """The server that is the primary now, as the Sentinels have it."""
        port = self._sentinel_state()["port"]
        return next(server for server in self.servers if server.port == port)

    def primary_of(self, key: str) -> Node:
        """The server that has this key now."""
        return self.primary()

    def log(self) -> str:
        """What the Sentinels have seen and done."""
        return "\n".join(sentinel.log() for sentinel in self.sentinels)

    def _watch_closely(self, harmed: Node) -> None:
        """Have a replica take over soon from now on, if it is the primary that is harmed.

        One Sentinel finds that out, and the others vote for it. If all did at once, each would vote
        for itself, on a busy machine for minutes.
        """
        if harmed is self.primary():
            with self.sentinels[0].client() as client:
                client.sentinel_set(self.name, "quorum", 1)
                client.sentinel_set(self.name, "down-after-milliseconds", HASTE_MS["sentinel"])

    def is_settled(self) -> bool:
        """Whether all Sentinels know each other and all replicas."""
        return all(
            state["num-other-sentinels"] == 2 and state["num-slaves"] >= len(self.servers) - 1
            for state in (self._sentinel_state(sentinel) for sentinel in self.sentinels)
        )

    def _sentinel_state(self, sentinel: RedisServer | None = None) -> dict[str, Any]:
        with (sentinel or self.sentinels[0]).client() as client:
            state: dict[str, Any] = client.sentinel_masters()[self.name]
            return state


class ClusterFleet(_Fleet):
    """Three primaries with a third of the slots each, and a replica for each.

    Args:
        replicas: How many for each primary.
        late: Seconds by which they learn of what it does later than its clients.

    Attributes:
        servers: First the three primaries that were, then the replicas.
    """

    def __init__(self, replicas: int = 1, late: float = 0.0) -> None:
        super().__init__()
        options = (
            *("--cluster-enabled", "yes", "--cluster-node-timeout", str(PATIENCE_MS)),
            *("--repl-diskless-sync-delay", "0", "--cluster-replica-validity-factor", "0"),
            *("--cluster-require-full-coverage", "no"),
            # A replica whose primary has sent it nothing yet cannot show that it has the data.
            *("--repl-ping-replica-period", "1"),
            *("--cluster-migration-barrier", "100"),  # each replica stays with its primary
        )
        self.servers = [self._start(*options, late=late) for _ in range(3 * (1 + replicas))]
        clients = [self._all.enter_context(server.client()) for server in self.servers]
        for number, client in enumerate(clients):
            client.execute_command("CLUSTER", "SET-CONFIG-EPOCH", number + 1)
            client.execute_command("CLUSTER", "MEET", "127.0.0.1", self.servers[0].server.port)
        for number, client in enumerate(clients[:3]):
            slots = range(number * SLOTS // 3, (number + 1) * SLOTS // 3)
            client.execute_command("CLUSTER", "ADDSLOTS", *slots)
        size = len(clients)
        wait_until(
            lambda: all(len(_nodes(node)) == size for node in clients), "all nodes know each other"
        )
        for number, client in enumerate(clients[3:]):
            primary = clients[number % 3].execute_command("CLUSTER", "MYID")
            client.execute_command("CLUSTER", "REPLICATE", primary)
        wait_until(lambda: all(_is_ok(node) for node in clients), "the cluster is there")
        for server in self.servers[:3]:
            wait_until(lambda e=server: e.copies() == replicas, "the replicas are there")
        self._is_hasty = False
        for server in self.servers:
            server.before_harm = self._watch_closely

    def __enter__(self) -> ClusterFleet:
        return self

    def url(self) -> str:
        """Its address, as the lock store takes it."""
        hosts = ",".join(f"127.0.0.1:{server.port}" for server in self.servers[:3])
        return f"redis+cluster://{hosts}"

    def _watch_closely(self, harmed: Node) -> None:
        """Have a replica take over soon from now on, if it is the primary that is harmed."""
        if self._is_hasty or not _is_primary(harmed):
            return
        self._is_hasty = True
        for server in self.servers:
            server.options += (
                "--cluster-node-timeout",
                str(HASTE_MS["cluster"]),
            )  # if it comes back
            if server.is_running:
                with server.client() as client:
                    client.config_set("cluster-node-timeout", HASTE_MS["cluster"])

    def is_settled(self) -> bool:
        """Whether each primary has replicas. Redis 6.2 leaves some behind what is a replica now."""
        found = []
        for server in self.servers:
            with server.client() as client:
                role, _, replicas, *_ = client.role()
                found += [len(replicas)] if role == "master" else []
        return len(found) == 3 and all(found)

    def primary_of(self, key: str) -> Node:
        """The server that has this key now."""
        slot = key_slot(key.encode())
        for server in self.servers:
            if not server.is_running:
                continue
            with server.client() as client:
                for first, last, (_, port, *_), *_ in client.execute_command("CLUSTER", "SLOTS"):
                    if first <= slot <= last:
                        return next(node for node in self.servers if node.port == port)
        raise AssertionError("nobody has this slot")

    def replicas_of(self, primary: Node) -> list[Node]:
        """Its replicas now."""
        with primary.client() as client:
            ports = {int(port) for _, port, *_ in client.role()[2]}
        return [server for server in self.servers if server.port in ports]

    def move_slot(self, key: str, meanwhile: Any = lambda: None, *options: str) -> None:
        """Give the slot of a key to another primary, as redis-cli does it.

        ``meanwhile`` is called before its keys have moved, and after that. The options are those of
        MIGRATE.
        """
        slot, source = key_slot(key.encode()), self.primary_of(key)
        target = next(
            server for server in self.servers if server is not source and _is_primary(server)
        )
        with source.client() as from_, target.client() as to:
            ids = [node.execute_command("CLUSTER", "MYID") for node in (from_, to)]
            to.execute_command("CLUSTER", "SETSLOT", slot, "IMPORTING", ids[0])
            from_.execute_command("CLUSTER", "SETSLOT", slot, "MIGRATING", ids[1])
            meanwhile()
            while names := from_.execute_command("CLUSTER", "GETKEYSINSLOT", slot, 100):
                to_target = ("127.0.0.1", target.port, "", 0, 5000, *options)
                from_.execute_command("MIGRATE", *to_target, "KEYS", *names)
            meanwhile()
            for client in (to, from_):
                client.execute_command("CLUSTER", "SETSLOT", slot, "NODE", ids[1])


def _listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def _nodes(client: redis.Redis) -> Any:
    return client.cluster("nodes")


def _is_ok(client: redis.Redis) -> bool:
    info = client.cluster("info")
    # A node is content before it has learnt who has the other slots, and refuses their keys.
    return info["cluster_state"] == "ok" and int(info["cluster_slots_assigned"]) == SLOTS


def _is_primary(server: Node) -> bool:
    if not server.is_running:
        return False
    with server.client() as client:
        return bool(client.role()[0] == "master")
