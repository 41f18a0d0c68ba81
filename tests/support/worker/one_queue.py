"""One queue of a RabbitMQ, its workers, and what is sent there."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from uuid import uuid4

import celery
import pytest

import broker_tasks
from queue_kinds import queues_of
from rabbitmq_server import CONFIRMING

needs_quorum_queues = pytest.mark.skipif(
    celery.VERSION < (5, 5), reason="Celery 5.4 cannot consume from quorum queues"
)
#: RabbitMQ frees the queue for remote control a moment after it has closed a connection. A worker
#: that is back by then finds it locked, and ends: that is Celery's own.
DEAF = {"worker_enable_remote_control": False}
#: Kinds of queues on which runs wait in the same way.
KINDS = ["direct", pytest.param("quorum", marks=needs_quorum_queues)]


class OneQueue:
    """A queue that nobody else uses.

    Args:
        kind: As for ``broker_tasks.queues_of``.
        url: Of its RabbitMQ.
        app: What asks for results.
        launch_worker: Starts a worker.

    Attributes:
        name: The queue's.
    """

    def __init__(self, kind: str, url: str, app: Any, launch_worker: Callable[..., Any]) -> None:
        self.name = uuid4().hex
        self._kind, self._url, self._app, self._launch = kind, url, app, launch_worker
        (self._queue,) = queues_of(kind, self.name)

    def start(self, number: int = 1, **settings: Any) -> list[Any]:
        """So many workers, each with two slots by default; all are ready."""
        given = {
            "concurrency": 2,
            "app_module": broker_tasks.__name__,
            "include": None,
            "broker_url": self._url,
            "broker_kind": self._kind,
            "broker_name": self.name,
            "task_default_queue": self.name,
            **DEAF,
            **settings,
        }
        workers = [self._launch(name=f"{self._kind}-{n}", **given) for n in range(number)]
        assert all(worker.ready() for worker in workers)
        return workers

    def send(self, task: Any, *args: Any, count: int = 1, **options: Any) -> list[Any]:
        """The results of so many equal calls."""
        with self._app.connection(self._url, transport_options=CONFIRMING) as connection:
            sent = [
                task.apply_async(args, connection=connection, queue=self._queue, **options)
                for _ in range(count)
            ]
        return [self._app.AsyncResult(each.id) for each in sent]
