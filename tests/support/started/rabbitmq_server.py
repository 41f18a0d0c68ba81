"""A RabbitMQ for tests: named by ``SINGLETON_RABBITMQ_URL``, or started and ended with its user.

A node that is started here shares nothing with a RabbitMQ service of this machine, not even epmd.
It has loopback ports of its own, and ends with the ``with`` block, at interpreter exit, and (on
Linux) even when its user is killed.
"""

from __future__ import annotations

import atexit
import os
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import amqp
from kombu import Connection

from ports import ReservedPort
from redis_server import END_WITH_PARENT

ENVIRONMENT_VARIABLE = "SINGLETON_RABBITMQ_URL"
#: Names the rabbitmq-server to start, where there are several.
PROGRAM_VARIABLE = "SINGLETON_RABBITMQ_SERVER"
#: Before PATH: what Debian and Fedora put there runs as the service's own user, in its folders.
SCRIPTS = "/usr/lib/rabbitmq/bin"
#: In the folder of a node: others that have the same may join it.
COOKIE = ".erlang.cookie"
#: Transport options of programs that publish and leave: else a quorum queue may not get the last
#: messages.
CONFIRMING = {"confirm_publish": True}
#: Seconds for a start. It takes 3 to 6, and has taken 43 on a machine with eight times the work.
LONGEST_START = 300.0

NOT_FOUND = (
    f"No RabbitMQ found. Set {ENVIRONMENT_VARIABLE} to the URL of one, or install one "
    "(apt-get install --no-install-recommends rabbitmq-server, brew install rabbitmq)."
)


class RabbitmqServerNotFound(RuntimeError):  # noqa: N818  # says what it is, as FileNotFoundError does
    """There is no server, and the message says what to install."""


class RabbitmqServer:
    """A running RabbitMQ node of our own, with no plugins.

    Args:
        beside: One that it makes a cluster with.

    Raises:
        RabbitmqServerNotFound: There is none to start.
    """

    def __init__(self, beside: RabbitmqServer | None = None) -> None:
        path, server = _path(), server_program()
        if server:  # Debian's: each beside its own Erlang
            path = f"{Path(server).parents[2] / 'erlang' / 'bin'}{os.pathsep}{path}"
        epmd = shutil.which("epmd", path=path)
        if not server or not epmd:
            raise RabbitmqServerNotFound(NOT_FOUND)
        self._program = Path(server)
        self._folder = Path(tempfile.mkdtemp(prefix="singleton-rabbitmq-"))
        self._processes: list[subprocess.Popen[bytes]] = []
        atexit.register(self.stop)
        self._reserved = [ReservedPort() for _ in range(3)]
        self.port, own_epmd_port, node_port = (port.number for port in self._reserved)
        self._epmd_port = beside._epmd_port if beside else own_epmd_port
        self._settings = {**self._environment(node_port), "PATH": path}
        if beside:
            shutil.copy2(beside._folder / COOKIE, self._folder)
        else:  # first, and waited for: an epmd that the node starts would outlive it
            self._start([epmd, "-address", "127.0.0.1", "-port", str(self._epmd_port)])
        if beside or self._comes_up(_accepts, self._epmd_port):
            self._start([server])
            if self._comes_up(_answers, self.port):
                if beside:
                    for words in ["stop_app"], ["join_cluster", beside.name], ["start_app"]:
                        self.control(*words)
                return
        log = self._log.read_text("utf-8", "replace")[-2000:]
        self.stop()
        raise RuntimeError(f"{server} does not start:\n{log}")

    @property
    def url(self) -> str:
        """The address, for Celery."""
        return f"amqp://guest:guest@127.0.0.1:{self.port}//"

    @property
    def name(self) -> str:
        """As other nodes know it."""
        return f"singleton-{self.port}@localhost"

    @property
    def version(self) -> tuple[int, ...]:
        """As (4, 3, 6)."""
        return tuple(map(int, self.control("version").strip().split(".")))

    def messages(self, queue: str) -> int:
        """How many there are, including those that clients have not acknowledged."""
        return self.all_messages()[queue]

    def all_messages(self) -> dict[str, int]:
        """The same for each queue, by its name."""
        lines = self.control("list_queues", "--no-table-headers", "name", "messages").splitlines()
        rows = (line.split("\t") for line in lines)
        return {name: int(count) for name, count in rows if count.isdigit()}

    def close_connections(self) -> None:
        """Close all that clients have; what they have not acknowledged is delivered again."""
        self.control("close_all_connections", "closed by a test")

    def restart(self) -> None:
        """End the node in good order, and start it with what it had."""
        with self.down():
            pass

    @contextmanager
    def down(self) -> Iterator[None]:
        """A block in which the node is down; then it has what it had."""
        node = self._processes.pop()
        node.terminate()
        node.wait()
        yield
        self._start(node.args)
        assert self._comes_up(_answers, self.port), "RabbitMQ does not start again"

    def stop(self) -> None:
        """End the node with its epmd, and remove what they left. Does nothing the second time."""
        atexit.unregister(self.stop)
        self._kill()
        for port in self._reserved:
            port.release()
        shutil.rmtree(self._folder, ignore_errors=True)

    def __enter__(self) -> RabbitmqServer:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    @property
    def _log(self) -> Path:
        return self._folder / "log"

    def _environment(self, node_port: int) -> dict[str, str]:
        """Everything that would lie in /etc or /var, or be shared, said anew."""
        files = {
            "rabbitmq.conf": f"listeners.tcp.1 = 127.0.0.1:{self.port}\n",
            "advanced.config": "[].\n",
            "enabled_plugins": "[].\n",
            "env.conf": "",
        }
        for name, text in files.items():
            (self._folder / name).write_text(text)
        folder = f"{self._folder}{os.sep}"
        loopback = "-kernel inet_dist_use_interface {127,0,0,1}"
        others = {k: v for k, v in os.environ.items() if not k.startswith(("RABBITMQ_", "ERL_"))}
        return {
            **others,
            "HOME": str(self._folder),  # of the cookie
            "ERL_EPMD_PORT": str(self._epmd_port),
            "ERL_EPMD_ADDRESS": "127.0.0.1",
            "RABBITMQ_NODENAME": self.name,
            "RABBITMQ_DIST_PORT": str(node_port),
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": loopback,
            "RABBITMQ_CTL_ERL_ARGS": loopback,
            "RABBITMQ_CONF_ENV_FILE": f"{folder}env.conf",
            "RABBITMQ_CONFIG_FILE": f"{folder}rabbitmq.conf",
            "RABBITMQ_CONFIG_FILES": f"{folder}conf.d",
            "RABBITMQ_ADVANCED_CONFIG_FILE": f"{folder}advanced.config",
            "RABBITMQ_ENABLED_PLUGINS_FILE": f"{folder}enabled_plugins",
            "RABBITMQ_MNESIA_BASE": f"{folder}data",
            "RABBITMQ_LOG_BASE": f"{folder}logs",
            "RABBITMQ_LOGS": "-",
            # Makes the script become the server, so that what ends the one ends the other.
            "RUNNING_UNDER_SYSTEMD": "true",
        }

    def control(self, *words: str) -> str:
        """What ``rabbitmqctl`` says to these words."""
        command = [str(self._program.with_name("rabbitmqctl")), "--quiet", *words]
        return subprocess.run(
            command,
            env=self._settings,
            check=True,
            stdout=subprocess.PIPE,
            text=True,
            # Linux shares the CPU between sessions. In ours, Erlang starves on a busy machine.
            start_new_session=True,
        ).stdout

    def _start(self, command: list[str]) -> None:
        with self._log.open("ab") as log:
            process = subprocess.Popen(
                command,
                env=self._settings,
                cwd=self._folder,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,  # a Ctrl-C is for the user of the server
                preexec_fn=END_WITH_PARENT,
            )
        self._processes.append(process)

    def _comes_up(self, is_up: Callable[[int], bool], port: int) -> bool:
        newest = self._processes[-1]
        give_up_at = time.monotonic() + LONGEST_START
        while newest.poll() is None and time.monotonic() < give_up_at:
            if is_up(port):
                return True
            time.sleep(0.05)
        self._kill()
        return False

    def _kill(self) -> None:
        while self._processes:
            process = self._processes.pop()
            process.kill()
            process.wait()


class GivenRabbitmq:
    """The RabbitMQ that the environment names.

    Args:
        url: Its address.
    """

    def __init__(self, url: str) -> None:
        self.url = url

    @property
    def version(self) -> tuple[int, ...]:
        """As (4, 3, 6)."""
        with Connection(self.url) as connection:
            reported = connection.connection.server_properties["version"]
        return tuple(map(int, reported.split(".")))

    def messages(self, queue: str) -> int:
        """How many there are; a client cannot see those that others have not acknowledged."""
        with Connection(self.url) as connection, connection.channel() as channel:
            return channel.queue_declare(queue, passive=True).message_count


def server_program() -> str | None:
    """The rabbitmq-server that would be started, if there is one."""
    return os.environ.get(PROGRAM_VARIABLE) or shutil.which("rabbitmq-server", path=_path())


def _path() -> str:
    return os.pathsep.join([SCRIPTS, os.environ.get("PATH", ""), "/usr/sbin", "/sbin"])


def given_url() -> str | None:
    """The URL of a server that the environment names, if any."""
    return os.environ.get(ENVIRONMENT_VARIABLE)


def _accepts(port: int) -> bool:
    try:
        socket.create_connection(("127.0.0.1", port), timeout=1).close()
    except OSError:
        return False
    return True


def _answers(port: int) -> bool:
    if not _accepts(port):
        return False
    connection = amqp.Connection(f"127.0.0.1:{port}", connect_timeout=1)
    try:
        connection.connect()
        connection.close()
    except (OSError, amqp.AMQPError):
        return False
    return True
