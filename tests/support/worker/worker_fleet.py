"""A queue that no other test uses, with its workers and a caller."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import cached_property
from typing import Any
from uuid import uuid4

import celery
import pytest
from celery import Celery
from celery.result import AsyncResult
from pytest_celery import CeleryTestWorker

from celery_singleton_lock import Locks, locks
from celery_singleton_lock.worker.backlog import open_broker
from redis_server import RedisServer
from support.started.rabbitmq_server import CONFIRMING
from support.tasks.queue_kinds import queues_of
from support.waiting import DEADLINE, wait_until

needs_quorum_queues = pytest.mark.skipif(
    celery.VERSION < (5, 5), reason="Celery 5.4 cannot consume from quorum queues"
)
#: RabbitMQ frees the queue for remote control a moment after it has closed a connection. A worker
#: that is back by then finds it locked, and ends: that is Celery's own.
NO_REMOTE_CONTROL = {"worker_enable_remote_control": False}


class Fleet:
    """Workers on one queue. The fixtures ``new_fleet`` and ``open_fleet`` make one.

    Args:
        launch: Starts a worker, which is a node of pytest-celery.
        kind: ``"redis"``, or a kind of RabbitMQ queue as in ``queue_kinds.queues_of``.
        settings: For all workers and the caller. ``include`` names the modules with their tasks.
            Beside settings, they may have the arguments of ``launch``, such as ``app_module``.
        broker_server: The Redis that is the broker, if it is this fleet's own.
        lock_server: Likewise, the Redis with the locks.

    Attributes:
        queue: The name of the queue.
        app: The caller's and the operator's app.
        workers: All that were started, dead or alive.
    """

    def __init__(
        self,
        launch: Callable[..., CeleryTestWorker],
        kind: str,
        settings: dict[str, Any],
        broker_server: RedisServer | None = None,
        lock_server: RedisServer | None = None,
    ) -> None:
        self.launch, self.kind = launch, kind
        self.broker_server, self.lock_server = broker_server, lock_server
        self.queue = settings.get("task_default_queue") or uuid4().hex
        self.workers: list[CeleryTestWorker] = []
        queue_kind = "direct" if kind == "redis" else kind
        self.settings = {
            "task_default_queue": self.queue,
            "broker_kind": queue_kind,
            "broker_name": self.queue,
            **settings,
        }
        options = settings.get("broker_transport_options", {})
        if "amqp" in settings["broker_url"].partition(":")[0]:
            # Apps with equal options share connections, which an earlier test may have closed.
            options = {**CONFIRMING, "client_properties": {"fleet": self.queue}, **options}
        own = {
            "broker_transport_options": options,
            "task_queues": queues_of(queue_kind, self.queue),
        }
        self.app = Celery("caller", set_as_current=False, changes=self.settings | own)

    @cached_property
    def locks(self) -> Locks:
        """The locks, as an operator sees them."""
        return locks(self.app)

    # --- workers ---

    def start(self, count: int = 1, **settings: Any) -> list[CeleryTestWorker]:
        """Start more workers, with two processes each by default, and wait until they are ready."""
        new = [self.launch(**self.settings | settings) for _ in range(count)]
        self.workers += new
        assert all(worker.ready() for worker in new)
        return new

    def stop(self, worker: CeleryTestWorker) -> None:
        """A warm shutdown. For a crash, there is ``worker.kill()``."""
        worker.container.kill("SIGTERM")
        worker.container.wait_for_exit()

    def teardown(self) -> None:
        """Kill all workers."""
        for worker in self.workers:
            worker.teardown()

    def logs(self) -> str:
        """What all workers have printed."""
        return "".join(worker.logs() for worker in self.workers)

    def wait_for_log(self, text: str, count: int = 1) -> None:
        """Wait until the workers have printed this so often."""
        wait_until(lambda: self.logs().count(text) >= count, f"{text!r} is logged")

    # --- calls ---

    def send(self, task: Any, *args: Any, count: int = 1, **options: Any) -> list[AsyncResult]:
        """Call a task so often. If it is given by its name, the caller does not have its code."""
        with self.app.producer_or_acquire() as producer:
            options = {"producer": producer, "queue": self.app.amqp.queues[self.queue], **options}
            if isinstance(task, str):
                return [self.app.send_task(task, args, **options) for _ in range(count)]
            return [task.apply_async(args, **options) for _ in range(count)]

    def publish(self, task: Any, *args: Any, **options: Any) -> list[str]:
        """As :meth:`send`, but return only task ids: each result would keep a subscription."""
        results = self.send(task, *args, **options)
        for result in results:
            result.backend.remove_pending_result(result)
            result.backend = None  # or it would unsubscribe again when it is collected
        return [result.id for result in results]

    def final_state(self, task_id: str, timeout: float = DEADLINE) -> str:
        """Wait until a call has ended, and return its state."""
        result = self.app.AsyncResult(task_id)
        wait_until(result.ready, f"{task_id} has ended", timeout)
        return result.state

    # --- what waits ---

    @contextmanager
    def broker(self) -> Iterator[Any]:
        """The package's view of the broker."""
        with self.app.connection() as connection, closing(open_broker(self.app, connection)) as it:
            yield it

    def queued(self) -> int:
        """The length of the queue, as an autoscaler sees it."""
        with self.broker() as broker:
            return broker.length(self.queue)

    def in_backlogs(self) -> int:
        """How many calls wait in backlogs."""
        with self.broker() as broker:
            return sum(broker.counts([self.queue]).values())

    def purge(self) -> None:
        """Empty the queue, as ``celery purge`` does."""
        with self.app.connection() as connection:
            connection.default_channel.queue_purge(self.queue)

    def wait_until_parked(self, key: str, count: int) -> None:
        """Wait until so many calls wait for this lock, and none of them has a worker process."""

        def are_parked() -> bool:
            time.sleep(0.03)  # each look takes CPU that the workers need
            states = {waiter.state for waiter in self.locks.line(key)}
            return states == {"parked"} and self.locks.status(key).waiting == count

        wait_until(are_parked, f"{count} calls are parked")
