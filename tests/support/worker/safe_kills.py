"""What the accident runner needs of a broker, above all moments at which it loses no message.

From when Redis has handed out a message until the worker has noted it as delivered, the message is
nowhere but in that worker. kombu loses it if the worker is killed then, with or without a lock, so
the runner lets such moments pass. RabbitMQ has none.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress

import psutil
from psutil import Process
from pytest_celery import CeleryTestWorker

from support.lapsing import LIST
from support.started.rabbitmq_server import RabbitmqServer
from support.waiting import wait_until
from support.worker.worker_fleet import Fleet

#: Lua that moves all of one list to another, from and to the ends that its arguments name.
MOVE_ALL = "while redis.call('LMOVE', KEYS[1], KEYS[2], ARGV[1], ARGV[2]) do end"


class RabbitmqQueue:
    """The queue of a fleet on RabbitMQ. :class:`RedisQueue` describes the methods."""

    def __init__(self, fleet: Fleet, server: RabbitmqServer) -> None:
        self._queue, self._server = fleet.queue, server

    def restore_overdue(self) -> None:
        """RabbitMQ goes by connections, and not by time."""

    def restore_delivered(self) -> None:
        """RabbitMQ does so by itself when a worker dies."""

    def asks_for_more(self, worker: Process) -> bool:
        """A worker that stops gets nothing more."""
        return False

    def is_empty(self, workers: Sequence[Process]) -> bool:
        """Its backlogs count too."""
        counts = self._server.all_messages()
        backlogs = (name for name in counts if name.startswith(f"{self._queue}.singleton-backlog."))
        return not any(counts[name] for name in (self._queue, *backlogs))

    def harm(self, workers: Sequence[Process], harm: Callable[[], object]) -> bool:
        """Any moment is safe."""
        with suspended(workers):
            harm()
        return True

    def close_connections(self, workers: Sequence[Process]) -> bool:
        """Those of all clients."""
        self._server.close_connections()
        return True

    def restart(self, workers: Sequence[Process]) -> bool:
        """In good order."""
        self._server.restart()
        return True


class RedisQueue:
    """The queue of a fleet on a Redis of its own. ``workers`` are always their main processes.

    Args:
        fleet: It has no workers yet.
        stack: Closes the connections.
        unfinished: Returns the task ids of the calls that must have a message.
    """

    #: Whether to also let the milliseconds pass in which a worker has yet to list a new message.
    relies_on_entries = False

    def __init__(self, fleet: Fleet, stack: ExitStack, unfinished: Callable[[], set[str]]) -> None:
        self._queue, self._server, self._unfinished = fleet.queue, fleet.broker_server, unfinished
        self._server.options = (*self._server.options, "--appendonly", "yes", "--appendfsync", "no")
        self._server.restart()
        #: Where queued messages lie for a moment, out of the workers' sight.
        self._hidden = f"{fleet.queue}.hidden"
        self._connection = stack.enter_context(fleet.app.connection_for_write())
        self._client = stack.enter_context(self._server.client())

    def restore_overdue(self) -> None:
        """Requeue what was not acknowledged in time. Workers do that too, but only every 100 s."""
        self._connection.default_channel.qos.restore_visible(num=None, interval=1)

    def restore_delivered(self) -> None:
        """Requeue all that workers have received, as kombu would after its timeout."""
        for tag in reversed(self._client.zrange("unacked_index", 0, -1)):  # each to the front
            if not tag.startswith("backlog:"):
                self._connection.default_channel.qos.restore_by_tag(tag)

    def asks_for_more(self, worker: Process) -> bool:
        """Whether the next message may go to this worker, which stops: kombu may have asked."""
        return any("b" in client["flags"] for client in self._clients_of([worker]))

    def is_empty(self, workers: Sequence[Process]) -> bool:
        """Whether all messages are acknowledged, and none is on its way to these workers."""
        ids = {client["id"] for client in self._clients_of(workers)}
        pipeline = self._client.pipeline()  # at one moment, because a message can move
        clients, *counts = pipeline.client_list().llen(self._queue).hlen("unacked").execute()
        return not any(counts) and not any(_has_answer(e) for e in clients if e["id"] in ids)

    def harm(self, workers: Sequence[Process], harm: Callable[[], object]) -> bool:
        """Suspend these workers, close their connections and call ``harm``, if that is safe now."""
        with ExitStack() as until_harmed:
            with self._lull(workers):
                until_harmed.enter_context(suspended(workers))
                if not self._cut_off(workers):
                    return False
            harm()
            return True

    def close_connections(self, workers: Sequence[Process]) -> bool:
        """Close those of the workers, if that is safe now."""
        return self.harm(workers, lambda: None)

    def restart(self, workers: Sequence[Process]) -> bool:
        """Kill the broker and start it with the data that it had, if that is safe now."""
        return self.harm(workers, self._server.restart)

    @contextmanager
    def _lull(self, workers: Sequence[Process]) -> Iterator[None]:
        """Hide the queued messages, and wait until these workers have noted all that they fetched.

        While the queue is long, Redis answers each fetch at once, so no moment would be safe.
        """

        def is_settled() -> bool:
            # At each look, because the workers requeue runs meanwhile.
            self._client.eval(MOVE_ALL, 2, self._queue, self._hidden, "RIGHT", "LEFT")
            return not any(map(_has_answer, self._clients_of(workers)))

        try:
            wait_until(is_settled, "no message is on its way to these workers")
            yield
        finally:
            self._client.eval(MOVE_ALL, 2, self._hidden, self._queue, "LEFT", "RIGHT")

    def _cut_off(self, workers: Sequence[Process]) -> bool:
        # End each BRPOP of theirs, at one moment. A suspended worker cannot ask again.
        ids = {client["id"] for client in self._clients_of(workers)}
        pipeline = self._client.pipeline().client_list()
        for client_id in ids:
            pipeline.client_unblock(client_id)
        if any(_has_answer(client) for client in pipeline.execute()[0] if client["id"] in ids):
            return False
        # Messages first: a call that another worker ends between the two reads would look lost.
        pipeline.lrange(self._queue, 0, -1).lrange(self._hidden, 0, -1).hvals("unacked")
        queued, hidden, delivered = ([*map(json.loads, reply)] for reply in pipeline.execute())
        messages = [*queued, *hidden, *(entry[0] for entry in delivered)]
        if self._unfinished() - {message["headers"]["id"] for message in messages}:
            return False
        if self.relies_on_entries:
            tags = self._client.zdiff(["unacked_index", LIST])
            if not all(tag.startswith("backlog:") for tag in tags):
                return False
        for client_id in ids:
            self._client.client_kill_filter(_id=client_id)
        return True

    def _clients_of(self, workers: Sequence[Process]) -> list[dict[str, str]]:
        addresses = {
            f"127.0.0.1:{link.laddr.port}"
            for worker in workers
            for link in worker.net_connections("tcp")
            if link.raddr and link.raddr.port == self._server.port
        }
        return [client for client in self._client.client_list() if client["addr"] in addresses]


def _has_answer(client: Mapping[str, str]) -> bool:
    """Whether Redis has answered this connection, which asked for the next message."""
    return client["cmd"] == "brpop" and "b" not in client["flags"]


@contextmanager
def suspended(processes: Sequence[Process]) -> Iterator[None]:
    """These processes do nothing during the block."""
    try:
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.suspend()
        yield
    finally:
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.resume()


def main_of(worker: CeleryTestWorker) -> Process:
    """The main process of a worker."""
    return Process(worker.container.process.pid)


def children_of(worker: CeleryTestWorker) -> list[int]:
    """The living pool processes of a worker."""
    try:
        return [child.pid for child in main_of(worker).children() if is_alive(child.pid)]
    except psutil.NoSuchProcess:
        return []


def is_alive(pid: int) -> bool:
    """Whether a process can still do anything; one that waits to be reaped cannot."""
    try:
        return Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
