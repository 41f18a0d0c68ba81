"""Random kills by a plan. One seed makes one plan, though never twice the same interleaving."""

from __future__ import annotations

import json
import os
import random
import signal
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from itertools import chain
from typing import NamedTuple, TypeVar

import psutil
import redis
from kombu import Connection
from pytest_celery import CeleryTestWorker

from history import History, Run
from waiting import wait_until

T = TypeVar("T")

#: What Celery says when a worker ends because a child of it was killed while it started.
GAVE_UP = "Could not start worker processes"


class Step(NamedTuple):
    """One planned kill.

    Attributes:
        delay: Seconds since the one before.
        target: ``"worker"``: a whole one; ``"body"``: a child that runs one; ``"child"``: any.
        pick: Which one of those that are there: from 0 to below 1.
    """

    delay: float
    target: str
    pick: float


def plan(seed: int, child_kills: int, worker_kills: int) -> list[Step]:
    """So many kills of both kinds in random order; most of the children run a body."""
    chance = random.Random(seed)
    at_random = child_kills // 4
    targets = ["child"] * at_random + ["body"] * (child_kills - at_random)
    targets += ["worker"] * worker_kills
    chance.shuffle(targets)
    return [Step(chance.uniform(0.1, 1.5), target, chance.random()) for target in targets]


class Kill(NamedTuple):
    """What one kill ended.

    Attributes:
        is_of_worker: As planned.
        pids: The processes.
        began: Just before it.
        done: When all of the processes were seen to be dead.
    """

    is_of_worker: bool
    pids: tuple[int, ...]
    began: float
    done: float

    def ended(self, run: Run) -> bool:
        """Whether it is one of these processes that did not come to the end of ``run``."""
        return run.pid in self.pids and run.start <= self.done and not run.is_over


class Broker:
    """One queue of kombu's, alone in a Redis database.

    Args:
        queue: Its name, which is also its key.
        connection: kombu's, with the ``visibility_timeout`` of the workers.
        client: To the same database.
        unacked_keys: Where its workers keep what is delivered and not acknowledged.
    """

    def __init__(
        self,
        queue: str,
        connection: Connection,
        client: redis.Redis,
        unacked_keys: Collection[str] = ("unacked",),
    ) -> None:
        self._queue = queue
        #: Where queued messages lie during a lull, out of the workers' sight.
        self._hidden = f"{queue}.hidden"
        self._unacked_keys = unacked_keys
        self._connection = connection
        self._client = client

    def restore_overdue(self) -> None:
        """Restore what was delivered and not acknowledged in time.

        Workers do that too, but only every 100 s, and kombu before 5.7 has no setting for it.
        """
        self._connection.default_channel.qos.restore_visible(num=None, interval=1)

    def task_ids(self) -> set[str]:
        """Of all messages that are not acknowledged, be they delivered or not."""
        with self._client.pipeline() as pipeline:
            pipeline.lrange(self._queue, 0, -1).lrange(self._hidden, 0, -1)
            for key in self._unacked_keys:
                pipeline.hvals(key)
            queued, hidden, *unacknowledged = pipeline.execute()
        return _task_ids(queued + hidden, *unacknowledged)

    def is_empty(self, *consumers: psutil.Process) -> bool:
        """Whether all messages are acknowledged, and none is on its way to one of ``consumers``."""
        ports = self._ports_of(*consumers)
        with self._client.pipeline() as pipeline:  # at one moment: a message can move
            pipeline.client_list().llen(self._queue)
            for key in self._unacked_keys:
                pipeline.hlen(key)
            clients, *counts = pipeline.execute()
        return not (any(counts) or any(has_an_answer(each, ports) for each in clients))

    def asks_for_more(self, process: psutil.Process) -> bool:
        """Whether the next message may go to that worker, which stops: kombu may have asked."""
        ports = self._ports_of(process)
        return any(
            _port(each) in ports and "b" in each["flags"] for each in self._client.client_list()
        )

    def lull(self, *consumers: psutil.Process) -> AbstractContextManager[None]:
        """A moment for :meth:`cut_off`. A short queue needs no help: it is often empty."""
        return nullcontext()

    def cut_off(self, consumers: Sequence[psutil.Process], load: Load) -> bool:
        """Close the connections of these suspended workers, if each undone task has a message here.

        If not, or if a message may be on its way to one of them, closes none and returns False.
        """
        ports = self._ports_of(*consumers)
        # Of a run that was requeued, the delivery that is not acknowledged yet says nothing of
        # the new message: see that none has been handed out.
        if not self._end_fetches(ports):
            return False
        # Messages first: a task that another worker ends between the two reads would look lost.
        with_a_message = self.task_ids()
        if load.undone() - with_a_message:
            return False
        for port in ports:
            self._client.client_kill_filter(addr=f"127.0.0.1:{port}")
        return True

    def _end_fetches(self, ports: Collection[int]) -> bool:
        """Have each BRPOP from these ports time out now; False if Redis had answered one before.

        A suspended worker cannot ask again, so it gets no message however long the test looks.
        """
        ids = [each["id"] for each in self._client.client_list() if _port(each) in ports]
        with self._client.pipeline() as pipeline:  # at one moment: a message can come
            pipeline.client_list()
            for client_id in ids:
                pipeline.client_unblock(client_id)
            clients, *_ = pipeline.execute()
        return not any(has_an_answer(each, ports) for each in clients)

    def _ports_of(self, *processes: psutil.Process) -> list[int]:
        own_port = self._client.get_connection_kwargs()["port"]
        return [
            each.laddr.port
            for process in processes
            for each in process.net_connections("tcp")
            if each.raddr and each.raddr.port == own_port
        ]


def _port(client: Mapping[str, str]) -> int:
    return int(client["addr"].rpartition(":")[2])


def has_an_answer(client: Mapping[str, str], ports: Collection[int]) -> bool:
    """Whether Redis has answered one of these connections, which asked for the next message."""
    return _port(client) in ports and client["cmd"] == "brpop" and "b" not in client["flags"]


def _task_ids(queued: Iterable[str], *unacknowledged: Iterable[str]) -> set[str]:
    messages = [json.loads(each) for each in queued]
    messages += [json.loads(each)[0] for each in chain(*unacknowledged)]
    return {message["headers"]["id"] for message in messages}


class Load:
    """Tasks for a few labels, published as fast as they get done.

    Args:
        seed: For which label each is, and how long it runs.
        labels: Their labels.
        publish: Called with a label and seconds; returns the task id.
        history: Where the tasks note their effects.
    """

    def __init__(
        self,
        seed: int,
        labels: Sequence[str],
        publish: Callable[[str, float], str],
        history: History,
    ) -> None:
        self._chance = random.Random(seed)
        self._labels = labels
        self._publish = publish
        self._history = history
        self.task_ids: set[str] = set()

    def __str__(self) -> str:
        return f"{len(self.task_ids)} tasks, {len(self.undone())} of them not done"

    def top_up(self, backlog: int, long: float) -> None:
        """Publish until so many tasks are not done; each sixteenth takes ``long`` seconds."""
        for _ in range(backlog - len(self.undone())):
            is_long = len(self.task_ids) % 16 == 0
            seconds = long if is_long else self._chance.uniform(0.05, 0.6)
            self.task_ids.add(self._publish(self._chance.choice(self._labels), seconds))

    def runs(self) -> list[Run]:
        """What the bodies wrote down."""
        return self._history.runs(*self._labels)

    def undone(self) -> set[str]:
        """The tasks whose effect is not there."""
        return self.task_ids - self._history.effects(*self._labels)


class Killer:
    """Carries out a plan.

    Args:
        workers: All of them on the queue of ``broker``; a killed one is started again.
        broker: Their broker.
        load: Whose tasks they run.

    Attributes:
        kills: What was done.
    """

    def __init__(self, workers: Sequence[CeleryTestWorker], broker: Broker, load: Load) -> None:
        self._workers = workers
        self._broker = broker
        self._load = load
        self.kills: list[Kill] = []

    def runs(self) -> list[Run]:
        """All runs of the load; those that wrote down no end have that of their process.

        Which is when its kill began: before that was seen to be done, its lock can have been free
        and the next run have started.
        """
        return [run if run.is_over else self._ended(run) for run in self._load.runs()]

    def carry_out(self, step: Step, meanwhile: Callable[[], object] = lambda: None) -> None:
        """Kill what ``step`` says, as soon as there is one."""
        attempt, what = self._kill_child, f"a {step.target} is killed"
        if step.target == "worker":
            attempt, what = self._kill_worker, "each task that is not done has a message"
        wait_until(lambda: self.supervise() or meanwhile() or attempt(step), what)

    def supervise(self) -> None:
        """Do the work beside the workers: start what ended, restore what is overdue."""
        for worker in self._workers:
            if worker.container.status == "exited":
                assert GAVE_UP in worker.logs()[-1000:], f"{worker.hostname()} ended by itself"
                worker.container.start()
        self._broker.restore_overdue()

    def is_idle(self) -> bool:
        """Whether all tasks are done, and no copy of their messages will run.

        Before that, the last run that has begun looks like a killed one: neither has an end.
        """
        self.supervise()
        try:
            mains = [psutil.Process(each.container.process.pid) for each in self._workers]
            return not self._load.undone() and self._broker.is_empty(*mains)
        except psutil.NoSuchProcess:  # it has ended just now, and will be started again
            return False

    def _ended(self, run: Run) -> Run:
        deaths = [max(kill.began, run.start) for kill in self.kills if kill.ended(run)]
        return run._replace(end=min(deaths, default=run.end))

    def _kill_child(self, step: Step) -> bool:
        pids = [pid for worker in self._workers for pid in children_of(worker)]
        if step.target == "body":
            running = {run.pid for run in self.runs() if not run.is_over}
            pids = [pid for pid in pids if pid in running]
        if not pids:
            return False
        self.kill_child(_picked(pids, step.pick))
        return True

    def kill_body(self, label: str) -> bool:
        """Kill a pool process in the middle of a body of that label; False if none runs now."""
        pids = {pid for worker in self._workers for pid in children_of(worker)}
        for run in self.runs():
            if run.label == label and not run.is_over and run.pid in pids:
                self.kill_child(run.pid)
                return True
        return False

    def hits(self) -> list[tuple[Kill, Run]]:
        """Each body that a kill has cut short, with that kill."""
        runs = self._load.runs()
        return [(kill, run) for kill in self.kills for run in runs if kill.ended(run)]

    def kill_child(self, pid: int) -> None:
        """Kill one pool process."""
        self._kill(False, (pid,), lambda: os.kill(pid, signal.SIGKILL))

    def _kill_worker(self, step: Step) -> bool:
        workers = [worker for worker in self._workers if children_of(worker)]
        if not workers:
            return False
        worker = _picked(workers, step.pick)
        if not self.kill_worker(worker):
            return False
        worker.container.start()
        return True

    def kill_worker(self, worker: CeleryTestWorker) -> bool:
        """Kill a worker with its pool; False if a message would be lost with it just now."""
        main = psutil.Process(worker.container.process.pid)
        # From when Redis has handed out a message until the worker has noted it as delivered, it
        # is nowhere but in the worker: kombu would lose it. Such a moment is let pass.
        with self._broker.lull(main):
            main.suspend()
            if not self._broker.cut_off([main], self._load):
                main.resume()
                return False
        # All of them: what is stopped forks no more.
        self._kill(True, (main.pid, *children_of(worker)), worker.kill)
        return True

    def _kill(self, is_of_worker: bool, pids: tuple[int, ...], kill: Callable[[], None]) -> None:
        began = time.monotonic()
        kill()
        wait_until(lambda: not any(map(_executes, pids)), "what was killed is dead")
        self.kills.append(Kill(is_of_worker, pids, began, time.monotonic()))


@contextmanager
def suspended(processes: Sequence[psutil.Process]) -> Iterator[None]:
    """These do nothing for a moment, so that what is read of them is of one moment."""
    for each in processes:
        each.suspend()
    try:
        yield
    finally:
        for each in processes:
            each.resume()


def _picked(candidates: Sequence[T], pick: float) -> T:
    return candidates[int(pick * len(candidates))]


def children_of(worker: CeleryTestWorker) -> list[int]:
    """The living pool processes of a worker; none while it starts."""
    if worker.container.status == "exited":
        return []
    try:
        children = psutil.Process(worker.container.process.pid).children()
    except psutil.NoSuchProcess:  # it has ended since the look at its status
        return []
    return [child.pid for child in children if _executes(child.pid)]


def _executes(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
