"""One queue on any broker, with workers of :mod:`line_tasks`, and what waits there."""

from __future__ import annotations

import time
from bisect import bisect_left, insort
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from typing import Any
from uuid import uuid4

import pytest
from celery import Celery
from pytest_celery import CeleryTestWorker

import line_tasks
import worker_app
from celery_singleton_lock.internals import answers_to
from celery_singleton_lock.worker.backlog import broker_of
from history import History
from queue_kinds import queues_of
from rabbitmq_server import CONFIRMING
from waiting import DEADLINE, wait_until
from worker_fleet import Fleet, needs_quorum_queues

#: "redis", or a kind of RabbitMQ queue as in ``broker_tasks.queues_of``.
RABBITMQ = [
    pytest.param("direct", marks=pytest.mark.matrix),
    pytest.param("quorum", marks=[pytest.mark.matrix, needs_quorum_queues]),
]
BROKERS = ["redis", *RABBITMQ]


class Line:
    """A queue that no other test uses.

    Args:
        kind: See :data:`BROKERS`.
        url: Of its broker.
        new_app, launch_worker, history: The fixtures.
    """

    def __init__(
        self,
        kind: str,
        url: str,
        new_app: Callable[..., Celery],
        launch_worker: Callable[..., Any],
        history: History,
    ) -> None:
        self.kind, self.name = kind, uuid4().hex
        self._launch, self._history = launch_worker, history
        self._settings = {"broker_url": url, "task_default_queue": self.name}
        self._kind_of_queue = "direct" if kind == "redis" else kind
        self.new_app = partial(new_app, **self._settings, broker_transport_options=CONFIRMING)
        self.app = self.new_app(task_queues=queues_of(self._kind_of_queue, self.name))

    def start(self, slots: int = 2, pool: str = "prefork", **settings: Any) -> Any:
        """A worker, which is ready."""
        worker = self._launch(
            pool=pool,
            concurrency=slots,
            app_module=line_tasks.__name__,
            include=None,
            broker_name=self.name,
            **{"broker_kind": self._kind_of_queue, **self._settings, **settings},
        )
        worker.ready()
        return worker

    def stop(self, worker: Any) -> None:
        """A warm shutdown."""
        worker.container.kill("SIGTERM")
        worker.container.wait_for_exit()

    def send(self, task: Any, *args: Any, count: int = 1, **options: Any) -> list[str]:
        """Call a task so often, and return the task ids."""
        with self.app.producer_or_acquire() as producer:
            route = {"producer": producer, "queue": self.app.amqp.queues[self.name]}
            sent = [task.apply_async(args, **route, **options) for _ in range(count)]
        for each in sent:
            each.backend.remove_pending_result(each)
            each.backend = None  # or each would unsubscribe again when it is collected
        return [each.id for each in sent]

    def state_of(self, task_id: str) -> str:
        """The state in which a call ends."""
        result = self.app.AsyncResult(task_id)
        wait_until(result.ready, f"{task_id} has ended")
        return result.state

    def runs_other_tasks(self) -> None:
        """Wait until a task without a lock has run, which is behind all that was sent."""
        assert self.state_of(self.send(line_tasks.add, 1, 2)[0]) == "SUCCESS"

    @contextmanager
    def broker(self) -> Iterator[Any]:
        """The package's view of the broker."""
        with self.app.connection() as connection, closing(broker_of(self.app, connection)) as it:
            yield it

    def queued(self) -> int:
        """The length of the queue, as an autoscaler sees it."""
        with self.broker() as broker:
            return broker.length(self.name)

    def purge(self) -> None:
        """Empty the queue, as ``celery purge`` does."""
        with self.app.connection() as connection:
            connection.default_channel.queue_purge(self.name)

    def in_backlogs(self) -> int:
        """How many calls wait in backlogs."""
        with self.broker() as broker:
            return sum(broker.counts([self.name]).values())

    def parked_on(self, worker: Any) -> int:
        """How many runs a worker has parked."""
        host = worker.hostname()
        ask = partial(answers_to, self.app.control.inspect([host], timeout=5), "parked")
        return wait_until(ask, f"{host} answers")[host]["count"]

    def wait_until_all_wait(self, count: int, *workers: Any) -> None:
        """Wait until so many calls are parked on these workers, or in a backlog."""

        def is_so() -> bool:
            time.sleep(0.1)
            return sum(map(self.parked_on, workers)) + self.in_backlogs() == count

        wait_until(is_so, f"{count} calls wait")

    def starts(self, label: str, count: int) -> list[str]:
        """The task ids in the order of their starts, once so many bodies have ended."""

        def have_ended() -> bool:
            time.sleep(0.1)  # reading a long history takes CPU that the workers need
            return sum(run.is_over for run in self._history.runs(label)) >= count

        wait_until(have_ended, f"{count} runs have ended", DEADLINE + count / 10)
        return [run.task_id for run in self._history.runs(label)]


def parked_on(fleet: Fleet, worker: CeleryTestWorker) -> int:
    """How many runs a worker has parked. It has to include :mod:`line_tasks`."""
    host = worker.hostname()
    ask = partial(answers_to, fleet.app.control.inspect([host], timeout=5), "parked")
    return wait_until(ask, f"{host} answers")[host]["count"]


def wait_until_all_wait(fleet: Fleet, count: int) -> None:
    """Wait until so many calls are in a backlog, or parked on the workers that are running."""

    def is_so() -> bool:
        time.sleep(0.1)  # each look takes CPU that the workers need
        running = [each for each in fleet.workers if each.container.status == "running"]
        return sum(parked_on(fleet, each) for each in running) + fleet.in_backlogs() == count

    wait_until(is_so, f"{count} calls wait")


def runs_other_tasks(fleet: Fleet) -> None:
    """Wait until a task without a lock has run, which is behind all that was sent."""
    (task_id,) = fleet.publish(worker_app.add, 1, 2)
    assert fleet.final_state(task_id) == "SUCCESS"


def starts(label: str, count: int) -> list[str]:
    """The task ids in the order of their starts, once so many bodies have ended."""
    history = worker_app.history()

    def have_ended() -> bool:
        time.sleep(0.1)  # reading a long history takes CPU that the workers need
        return sum(run.is_over for run in history.runs(label)) >= count

    wait_until(have_ended, f"{count} runs have ended", DEADLINE + count / 10)
    return [run.task_id for run in history.runs(label)]


def most_passed(sent: Sequence[str], started: Sequence[str]) -> int:
    """The most calls that were sent before one call, and had not started when it did."""
    numbers, seen, most = {task_id: n for n, task_id in enumerate(sent)}, [], 0
    for number in map(numbers.get, started):
        most = max(most, number - bisect_left(seen, number))
        insort(seen, number)
    return most
