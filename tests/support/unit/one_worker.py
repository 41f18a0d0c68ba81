"""Runs a task as a worker would, one message at a time, and keeps what is requeued."""

from __future__ import annotations

from typing import Any
from uuid import uuid4

from celery import Celery, states
from celery.app.trace import build_tracer

from celery_singleton_lock import SingletonTask
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.messages.headers import OWN
from support.unit.delivered import delivered


class OneWorker:
    """A task with one lock for all its calls.

    Attributes:
        ran: The argument of each body, and the state that its task id had meanwhile.
        requeued: The requests of the runs that are in their queue again.
    """

    def __init__(self, store: Any, on_conflict: Any = "skip", **options: Any) -> None:
        app = Celery("tests", broker="memory://", backend="cache+memory://", set_as_current=False)
        app.conf.update(singleton_store_url="memory://", task_default_queue=uuid4().hex)
        AppLocks.of(app).store = store
        self.app, self.ran, self.requeued = app, [], []

        def body(task, value):
            self.ran.append((value, self.state_of(task.request.id)))

        options = {"lock_args": (), "on_conflict": on_conflict, **options}
        name = app.task(base=SingletonTask, bind=True, shared=False, **options)(body).name
        self.task = app.tasks[name]
        self.key = self.task.lock(0).key

    def state_of(self, task_id: str) -> str:
        """What a caller sees."""
        return self.app.backend.get_task_meta(task_id, cache=False)["status"]

    def receives(self, task_id: str, value: Any = 0, **request: Any) -> str:
        """Deliver a message. Returns "waits" if it was requeued, and else the stored state."""
        request = {"id": task_id, "value": value, "message": uuid4().hex, **request}
        how = {"owner_token": uuid4().hex, "message_id": request["message"], "can_be_parked": True}
        if terms := self.task._singleton_declared_options.message_terms(request.get("headers", {})):
            how["owner_token"] = terms.token(how["owner_token"])
        sent = delivered(self.app, {"headers": {}, "delivery_info": {}, **request}, **how)
        build_tracer(self.task.name, self.task, app=self.app)(task_id, (value,), {}, sent)
        name = self.app.conf.task_default_queue
        with self.app.connection() as connection, connection.SimpleQueue(name) as queue:
            if not queue.qsize():
                return self.state_of(task_id)
            message = queue.get_nowait()
            message.ack()
        headers = {name: value for name, value in message.headers.items() if name in OWN}
        self.requeued.append({**request, "headers": headers})
        return "waits"

    def drains(self) -> list[str]:
        """Deliver each requeued message once more."""
        requeued, self.requeued = self.requeued, []
        return [self.receives(request.pop("id"), **request) for request in requeued]


RUNS, SKIPPED = states.SUCCESS, states.REVOKED
