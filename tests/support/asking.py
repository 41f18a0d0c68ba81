"""What a worker answers to Celery's remote control, however busy it is."""

from __future__ import annotations

import json
import warnings
from typing import Any

from celery.exceptions import DuplicateNodenameWarning

from support.waiting import DEADLINE, wait_until


def ask(app: Any, host: str, question: str) -> Any:
    """The answer of one worker: ``ask(app, worker.hostname(), "stats")``.

    A worker says that it is ready before it listens, and a busy one answers late. So it is asked
    again until it answers, with twice as much time each time.
    """
    patience = 0.5

    def answer() -> list[Any]:
        nonlocal patience
        patience *= 2
        with warnings.catch_warnings():
            # On RabbitMQ, an answer has come twice. No two workers of the tests have one name.
            warnings.simplefilter("ignore", DuplicateNodenameWarning)
            replies = getattr(app.control.inspect([host], timeout=patience), question)()
        return [replies[host]] if replies else []

    return wait_until(answer, f"{host} answers")[0]


def command(app: Any, host: str, name: str, **arguments: Any) -> Any:
    """Send one worker a command, and return its answer: ``command(app, host, "revoke", ...)``.

    A command that is sent before the worker listens is lost. Sending it again could change what a
    test shows, so it is sent once, after the worker has answered a ping.
    """
    ask(app, host, "ping")
    replies = app.control.broadcast(
        name, arguments, destination=[host], reply=True, timeout=DEADLINE
    )
    assert replies, f"{host} has not answered {name} within {DEADLINE:g} s"
    answer = replies[0][host]
    assert not (isinstance(answer, dict) and "error" in answer), answer
    return answer


def has_done_all(app: Any, worker: Any, broker: Any) -> bool:
    """Nothing is in its queue, delayed or delivered, and nothing is being run."""
    # Between the two looks a run may end that has just published another one: look again.
    return all(_is_idle(app, worker, broker) for _ in range(3))


def _is_idle(app: Any, worker: Any, broker: Any) -> bool:
    return not _messages(worker.worker_queue, broker) and not ask(app, worker.hostname(), "active")


def _messages(queue: str, broker: Any) -> int:
    """How many the broker has, delivered ones that nobody acknowledged too."""
    with broker.client() as client:
        unacknowledged = map(json.loads, client.hvals("unacked"))
        return client.llen(queue) + sum(message[2] == queue for message in unacknowledged)
