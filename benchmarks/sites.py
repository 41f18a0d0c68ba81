"""A queue with its workers, for :mod:`.backlog`: filled quickly, and watched from outside."""

from __future__ import annotations

import base64
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple, TypeVar
from uuid import uuid4

import amqp

from redis_server import END_WITH_PARENT, RedisServer
from support.started.rabbitmq_server import RabbitmqServer

from . import ours
from .clocks import cpu_seconds
from .contenders import backlogged

T = TypeVar("T")

ROOT = Path(__file__).resolve().parents[1]
#: Seconds until any one wait gives up. A million calls take minutes.
LONGEST = 1800.0
#: How many messages go to Redis, or come from it, in one command.
AT_ONCE = 2000


class Run(NamedTuple):
    """A body that has ended. Its times are by ``time.monotonic()``."""

    began: float
    ended: float
    number: int
    worker: str


class Worker(NamedTuple):
    """A prefork worker, which leads a process group."""

    name: str
    process: subprocess.Popen[bytes]
    log: Path

    def megabytes(self) -> float:
        """The resident memory of its main process, where runs are parked."""
        pages = int(Path(f"/proc/{self.process.pid}/statm").read_text("ascii").split()[1])
        return pages * os.sysconf("SC_PAGE_SIZE") / 1e6

    def cpu_seconds(self) -> float:
        """Of its main process and its pool."""
        pids = []
        for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
            with suppress(ProcessLookupError):
                if os.getpgid(pid) == self.process.pid:
                    pids.append(pid)
        return cpu_seconds(pids)

    def kill(self) -> None:
        """End it with its pool."""
        if self.process.returncode is None:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()


class Site:
    """A new queue, a new Redis for its locks, and the workers that are started there.

    Attributes:
        app: Publishes to the queue.
        queue: Its name.
    """

    def __init__(self, stack: ExitStack, broker_url: str, arguments: dict[str, Any]) -> None:
        locks = stack.enter_context(RedisServer())
        self.queue = f"backlog-{uuid4().hex[:8]}"
        self._settings = broker_url, self.queue, arguments, locks.url()
        self.app = stack.enter_context(backlogged.new_app(*self._settings))
        self._connection = stack.enter_context(self.app.connection_for_write())
        self._notes = stack.enter_context(locks.client())
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="backlog-")))
        self._workers: list[Worker] = []
        #: How many calls of tasks with a lock were published.
        self._calls = 0
        #: Task → a message that Celery has published for it.
        self._originals: dict[str, Any] = {}
        for name in ("empty", "pass_by", *(f"limit_{limit}" for limit in backlogged.LIMITS)):
            args = (0, 0, 0.0) if name.startswith("limit") else ()
            self.app.tasks[name].apply_async(args, connection=self._connection)
            self._originals[name] = self.wait(self._pop, "the broker has a message")

    def close(self) -> None:
        """Kill the workers that are left."""
        for worker in self._workers:
            worker.kill()

    # --- workers ---

    def start(self, *slots: int, times_jobs: bool = False) -> list[Worker]:
        """Start one worker for each number of slots, and return when all are ready.

        ``times_jobs`` is for :meth:`longest_job_wait`.
        """
        workers = [self._launch(count, times_jobs) for count in slots]
        for _ in workers:
            self._next(backlogged.READY)
        return workers

    def _launch(self, slots: int, times_jobs: bool) -> Worker:
        name = f"worker-{uuid4().hex[:8]}@benchmarks"
        command = [sys.executable, "-m", "celery", "--quiet", "-A", backlogged.__name__, "worker"]
        command += f"--hostname={name}", f"--concurrency={slots}", "--loglevel=WARNING"
        command += "--without-mingle", "--without-gossip", "--without-heartbeat"
        own = {"PYTHONPATH": str(ROOT), "TMPDIR": str(self._folder)}
        own[backlogged.JOB_WAITS] = "1" if times_jobs else ""
        with (self._folder / name).open("wb") as log:
            process = subprocess.Popen(
                command,
                env={**os.environ, **own, backlogged.SETTINGS: json.dumps(self._settings)},
                cwd=self._folder,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                preexec_fn=END_WITH_PARENT,
            )
        self._workers.append(Worker(name, process, self._folder / name))
        return self._workers[-1]

    def stop(self, *workers: Worker) -> float:
        """Stop workers with SIGTERM. Returns the seconds that this took beyond their bodies."""
        asked = time.monotonic()
        for worker in workers:
            self._workers.remove(worker)
            worker.process.terminate()
        try:
            self.wait(lambda: all(w.process.poll() is not None for w in workers), "workers stop")
        finally:
            for worker in workers:
                worker.kill()
        stopped, names = time.monotonic(), {worker.name for worker in workers}
        return stopped - max([asked, *(run.ended for run in self.runs() if run.worker in names)])

    # --- what they do ---

    def wait(self, condition: Callable[[], T], what: str) -> T:
        """Return the first true answer of ``condition``, unless a worker dies before."""
        give_up_at = time.monotonic() + LONGEST
        while not (answer := condition()):
            for worker in self._workers:
                if worker.process.poll() is not None:
                    raise RuntimeError(f"A worker has ended:\n{worker.log.read_text()[-3000:]}")
            if time.monotonic() > give_up_at:
                raise RuntimeError(f"After {LONGEST:g} s still not so: {what}")
            time.sleep(0.02)
        return answer

    def _next(self, where: str) -> Any:
        return json.loads(self.wait(lambda: self._notes.blpop([where], 1), f"{where} is said")[1])

    def runs(self, since: float = 0.0) -> list[Run]:
        """The runs that began since then and have ended, in the order of their starts."""
        runs = (Run(*json.loads(record)) for record in self._notes.lrange(backlogged.RAN, 0, -1))
        return sorted(run for run in runs if run.began >= since)

    def wait_for_runs(self, count: int) -> None:
        """Wait until so many more runs have ended."""
        self.wait_for_total(self._notes.llen(backlogged.RAN) + count)

    def wait_for_total(self, count: int) -> None:
        """Wait until so many runs have ended in all."""
        if count > self._calls:
            raise RuntimeError(f"The line of {self._calls} calls is too short for {count} runs")
        self.wait(lambda: self._notes.llen(backlogged.RAN) >= count, f"{count} runs have ended")

    def requests(self) -> int:
        """How many scripts the lock store has run so far, and how often it was asked to wait."""
        stats = self._notes.info("commandstats")
        commands = "cmdstat_evalsha", "cmdstat_eval", "cmdstat_blpop"
        return sum(stats[command]["calls"] for command in commands if command in stats)

    def longest_job_wait(self) -> float:
        """The most seconds that a job has waited for the background thread of a worker."""
        return max(map(float, self._notes.lrange(backlogged.JOB_WAITS, 0, -1)))

    def passing(self) -> float:
        """Seconds from the call of a task without a lock to its body."""
        called = time.monotonic()
        self.publish("pass_by", [()])
        return float(self._next(backlogged.PASSED)) - called

    def fill(self, task: str, calls: Sequence[Sequence[Any]], in_a_row: int = 0) -> None:
        """Publish calls for :meth:`reading`. No worker runs yet, so none competes for the CPU.

        With ``in_a_row``, a task without a lock comes after every so many calls.
        """
        firsts = range(0, len(calls), in_a_row or len(calls))
        for first in firsts:
            self.publish("empty" if first else "pass_by", [()])
            self.publish(task, calls[first : first + firsts.step])
        self.publish("pass_by", [()])
        self.wait(lambda: self.length() == len(calls) + len(firsts) + 1, "the broker has all calls")

    def reading(self) -> float:
        """Seconds from the first message of :meth:`fill` until the workers have read them all.

        That includes messages which they requeue, and have to read again.
        """
        began, ended = self._next(backlogged.PASSED), self._next(backlogged.PASSED)
        return float((self.catch_up() if self.length() else ended) - began)

    def catch_up(self) -> float:
        """Wait until the workers have read all that is in the queue, and return when that was."""
        while True:
            ended = time.monotonic() + self.passing()
            if not self.length():
                return ended

    # --- the broker ---

    def publish(self, task: str, calls: Sequence[Sequence[Any]]) -> None:
        """Publish copies of a real message, each with its own arguments and ids.

        That is many times as fast as ``apply_async``.
        """
        self._calls += len(calls) if task.startswith("limit") else 0
        self._push(task, calls)

    def _push(self, task: str, calls: Iterable[Sequence[Any]]) -> None:
        raise NotImplementedError

    def length(self) -> int:
        """How many messages are in the queue."""
        return ours.queued(self.app, self._connection, self.queue)

    def in_backlogs(self) -> int:
        """How many calls are in the queue's backlogs."""
        return ours.in_backlogs(self.app, self._connection, self.queue)

    def drain(self) -> list[int]:
        """Empty the queue, which no worker consumes. Returns the numbers of its calls."""
        raise NotImplementedError

    def _pop(self) -> Any:
        raise NotImplementedError


def _copy(body: Any, headers: Any, properties: Any, args: Sequence[Any]) -> tuple[str, Any, Any]:
    """The body, headers and properties of the same call with other arguments."""
    task_id = str(uuid4())
    headers = {**headers, "id": task_id, "root_id": task_id, "argsrepr": repr(tuple(args))}
    ids = {name: ours.message_id() for name in ("message_id", "delivery_tag") if name in properties}
    return json.dumps([args, *body[1:]]), headers, {**properties, **ids, "correlation_id": task_id}


class _OnRedis(Site):
    def __init__(self, stack: ExitStack) -> None:
        server = stack.enter_context(RedisServer())
        self._client = stack.enter_context(server.client(socket_timeout=None))
        super().__init__(stack, server.url(), {})

    def _pop(self) -> Any:
        return json.loads(self._client.rpop(self.queue))

    def _push(self, task: str, calls: Iterable[Sequence[Any]]) -> None:
        original = self._originals[task]
        parts = _body_of(original), original["headers"], original["properties"]

        def copy(args: Sequence[Any]) -> str:
            body, headers, properties = _copy(*parts, args)
            body = base64.b64encode(body.encode()).decode()
            return json.dumps(
                original | {"body": body, "headers": headers, "properties": properties}
            )

        copies = map(copy, calls)
        while some := list(islice(copies, AT_ONCE)):
            self._client.lpush(self.queue, *some)

    def drain(self) -> list[int]:
        numbers = []
        while some := self._client.rpop(self.queue, AT_ONCE):
            numbers += (_body_of(json.loads(message))[0][1] for message in some)
        return numbers


def _body_of(payload: dict[str, Any]) -> Any:
    return json.loads(base64.b64decode(payload["body"]))


class _OnRabbitmq(Site):
    def _pop(self) -> Any:
        return self._connection.default_channel.basic_get(self.queue, no_ack=True)

    def _push(self, task: str, calls: Iterable[Sequence[Any]]) -> None:
        original, channel = self._originals[task], self._connection.default_channel
        parts = json.loads(original.body), original.headers, original.properties
        for args in calls:
            body, headers, properties = _copy(*parts, args)
            message = amqp.Message(body, **{**properties, "application_headers": headers})
            channel.basic_publish(message, "", self.queue)

    def drain(self) -> list[int]:
        numbers = []

        def receive(message: Any) -> None:
            numbers.append(json.loads(message.body)[0][1])

        with self._connection.channel() as channel, suppress(TimeoutError):
            channel.basic_consume(self.queue, no_ack=True, callback=receive)
            while True:
                self._connection.drain_events(timeout=3)
        return numbers

    def delete_queues(self) -> None:
        """Leave the node as empty as it was, so that the next measurement is not slower."""
        for name in (*ours.backlog_queues(self.app, self._connection, self.queue), self.queue):
            self._connection.default_channel.queue_delete(name)


@contextmanager
def on_redis() -> Iterator[Site]:
    """A site with a Redis of its own as the broker."""
    with ExitStack() as stack:
        site = _OnRedis(stack)
        stack.callback(site.close)
        yield site


@contextmanager
def on_rabbitmq(server: RabbitmqServer, kind: str) -> Iterator[Site]:
    """A site with a ``"classic"`` or a ``"quorum"`` queue."""
    with ExitStack() as stack:
        site = _OnRabbitmq(stack, server.url, {"x-queue-type": kind})
        stack.callback(site.close)
        yield site
        site.close()
        site.delete_queues()
