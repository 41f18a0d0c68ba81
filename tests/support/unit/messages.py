"""Messages that go from a publisher to a broker, into a worker's hands, and back."""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime, timedelta, timezone
from types import SimpleNamespace
from typing import Any

from celery import Celery
from celery.app.task import Context
from celery.worker.strategy import hybrid_to_proto2, proto1_to_proto2

from celery_singleton_lock.body.run import Run
from celery_singleton_lock.messages.delivery import note_consumer
from celery_singleton_lock.messages.headers import HEADER
from celery_singleton_lock.messages.requeueing import next_message_headers, send
from celery_singleton_lock.worker.request_class import combined_request

LATER = datetime.now(timezone.utc) + timedelta(hours=1)

#: An option of a call → a value. All that Celery and kombu know is here, or is not sent.
OPTIONS = {
    "argsrepr": "('***',)",
    "chain": [],
    "chord": None,
    "compression": "zlib",
    "correlation_id": "its correlation",
    "countdown": 0.001,
    "delivery_mode": 1,
    "eta": LATER,
    "expiration": 60,
    "expires": LATER,
    "group_id": "its group",
    "group_index": 3,
    "headers": {"mine": 1},
    "ignore_result": True,
    "kwargsrepr": "{'***'}",
    "link": [],
    "link_error": [],
    "message_id": "its own",
    "origin": "its origin",
    "parent_id": "its parent",
    "priority": 5,
    "replaced_task_nesting": 2,
    "reply_to": "its caller",
    "retries": 3,
    "root_id": "its root",
    "serializer": "pickle",
    "shadow": "its other name",
    "soft_time_limit": 500,
    "stamped_headers": ["stamp"],
    "task_id": "its id",
    "time_limit": 600,
}
#: What the broker or the way back says, and the call does not.
OF_ONE_DELIVERY = {"application_headers", "body_encoding", "delivery_info", "delivery_tag"}


class Hands:
    """A worker's main process, as far as it receives messages.

    Args:
        app: The app.
        queues: What it consumes from; the app's default queue unless given.
    """

    def __init__(self, app: Celery, *queues: Any) -> None:
        self.app = app
        self.connection = app.connection_for_read()
        self._messages: list[Any] = []
        #: What the main process has asked its timer to call.
        self.timers: list[Any] = []
        self.timer = SimpleNamespace(call_after=lambda _, call: self.timers.append(call))
        self.task_consumer = app.amqp.TaskConsumer(
            self.connection, queues=list(queues) or None, on_message=self._messages.append
        )
        self.task_consumer.consume()
        note_consumer(app, self)

    def receive(self, seconds: float = 10.0) -> Any:
        """The next message; ``None`` if none comes."""
        while not self._messages:
            try:
                self.connection.drain_events(timeout=seconds)
            except TimeoutError:
                return None
        return self._messages.pop(0)

    def request(self, message: Any) -> Any:
        """What Celery makes of a message, before a run starts."""
        payload = message.payload
        body, headers, is_decoded = message.body, message.headers, False
        if isinstance(payload, dict) and "task" in message.headers:
            body, headers, is_decoded, _ = hybrid_to_proto2(message, payload)
        elif isinstance(payload, dict):
            body, headers, is_decoded, _ = proto1_to_proto2(message, payload)
        task = self.app.tasks[headers["task"]]
        return combined_request(type(task))(
            message, app=self.app, task=task, body=body, headers=headers, decoded=is_decoded
        )

    def requeue(self, message: Any, countdown: float = 0.0, is_last: bool = False) -> None:
        """Have the run of a message be requeued, as the run itself does."""
        request = self.request(message)
        task = request.task
        args, kwargs, embed = request._payload
        told = Context(request.request_dict, args=args, kwargs=kwargs, called_directly=False)
        told.update(embed or {})
        task.request_stack.push(told)
        try:
            run = Run(task)
            told = next_message_headers(run.headers, countdown, run.waiting)
            send(self.app, run.delivery, told, is_last)
        finally:
            task.request_stack.pop()
        message.ack()

    def close(self) -> None:
        """Consume no longer."""
        with suppress(*self.connection.recoverable_connection_errors):  # its queue may be gone
            self.task_consumer.cancel()
        self.connection.close()


def parts(message: Any) -> dict[str, Any]:
    """All of a message that its sender has a say in."""
    properties = {n: v for n, v in message.properties.items() if n not in OF_ONE_DELIVERY}
    headers = {n: v for n, v in message.headers.items() if n not in ("eta", HEADER)}
    return {
        "body": message.body,
        "content": (message.content_type, message.content_encoding),
        "headers": headers,
        "properties": properties,
    }
