"""Workers of ``shape_tasks`` on servers of their own, and what their bodies have noted."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from uuid import uuid4

from celery import Celery, states

from asking import ask
from celery_singleton_lock import lock
from patience import patient
from servers import redis_or_skip
from shape_tasks import LOCK, LOCK_KEYS, Note
from waiting import LOCK_TTL, wait_until

#: Polls for a chord with an ignored part; and a thread's run whose error has left Celery's tracer.
ENDLESS = {"celery.chord_unlock", "errback-raises-False"}


class Stage:
    """Workers on one queue. Get one from :func:`staged`.

    Attributes:
        app: Sends to them. It has no result backend, so that it subscribes to nothing.
        workers: All that were started.
        server: The Redis of broker, results and notes.
        store: The Redis of the locks.
    """

    def __init__(self, stack: ExitStack, launch: Callable[..., Any], **settings: Any) -> None:
        self.server, self.store = (stack.enter_context(redis_or_skip()) for _ in range(2))
        self._stack, self._launch, self.workers = stack, launch, []
        self._notes = stack.enter_context(self.server.client(1))
        self.settings = {
            "broker_url": self.server.url(),
            "result_backend": self.server.url(1),
            "history_url": self.server.url(1),
            "singleton_store_url": patient(self.store.url()),
            "singleton_lock_ttl": LOCK_TTL,
            "task_default_queue": uuid4().hex,
            "worker_prefetch_multiplier": 1,
            "worker_lost_wait": 0.1,
            "include": ["shape_tasks"],
            **settings,
        }
        own = {**self.settings, "result_backend": None, "include": ()}
        self.app = stack.enter_context(Celery("sender", set_as_current=False, changes=own))

    def start(self, count: int = 1, **options: Any) -> list[Any]:
        """So many more workers, which listen to remote control."""
        options = {"app_module": "workflow_app", "concurrency": 4, **self.settings, **options}
        new = [self._launch(**options) for _ in range(count)]
        self.workers += new
        for worker in new:
            self._stack.callback(worker.teardown)
        for worker in new:
            worker.ready()
            ask(self.app, worker.hostname(), "ping")
        return new

    def send(self, call: Any, **options: Any) -> str:
        """Publish a single call, and return its task id."""
        options = {**call.options, **options}
        return self.app.send_task(call.task, call.args, call.kwargs, **options).id

    def notes(self, label: str) -> list[Note]:
        """All of this label so far."""
        return [
            Note(*json.loads(each))
            for each in self._notes.lrange(f"shape_tasks:notes:{label}", 0, -1)
        ]

    def wait_for(self, label: str, name: str, is_start: bool = True, count: int = 1) -> Note:
        """Wait until so many bodies of this name have started, or ended. Returns the last note."""

        def found() -> list[Note]:
            notes = self.notes(label)
            return [each for each in notes if each[:2] == (name, is_start)][count - 1 :]

        return wait_until(found, f"{name} of {label} has {'started' if is_start else 'ended'}")[0]

    def open_gate(self, label: str, name: str) -> None:
        """Let the bodies of this name end."""
        self._notes.set(f"worker_app:gate:{label}:{name}", 1)

    def holders(self, label: str) -> list[str]:
        """The task ids that have the label's lock."""
        return [each.task_id for each in lock(self.app, LOCK, label).holders()]

    def wait_until_free(self, label: str) -> None:
        """Wait until nobody has the label's lock."""
        wait_until(lambda: not self.holders(label), f"the lock of {label} is free")

    def state(self, task_id: str) -> str:
        """As a caller sees it."""
        stored = self._notes.get(f"celery-task-meta-{task_id}")
        return json.loads(stored)["status"] if stored else states.PENDING

    def answer(self, task_id: str) -> str:
        """Wait for the call's final state."""
        wait_until(lambda: self.state(task_id) in states.READY_STATES, f"{task_id} has ended")
        return self.state(task_id)

    def logs(self) -> str:
        """Of all workers."""
        return "".join(worker.logs() for worker in self.workers)

    def wait_for_log(self, text: str, count: int = 1) -> None:
        """Wait until the workers have printed this so often."""
        wait_until(lambda: self.logs().count(text) >= count, f"{text!r} is logged")

    def wait_until_idle(self) -> None:
        """Wait until no worker has a call, apart from those that never end for Celery."""

        def calls() -> Iterator[str]:
            for worker in self.workers:
                for question in ("scheduled", "reserved", "active"):
                    for each in ask(self.app, worker.hostname(), question):
                        yield each.get("request", each)["name"]

        wait_until(lambda: set(calls()) <= ENDLESS, "they are idle")

    def left_in_store(self) -> list[str]:
        """The locks that are held, and the sets of steps that are still there."""
        with self.store.client() as client:
            patterns = LOCK_KEYS, "*:flow:*:running", "*:flow:*:queued"
            return [key for each in patterns for key in client.keys(each)]


@contextmanager
def staged(launch: Callable[..., Any], **settings: Any) -> Iterator[Stage]:
    """A stage without workers. Those that are started on it are killed after the block."""
    with ExitStack() as stack:
        yield Stage(stack, launch, **settings)
