"""A gate for messages: they lie in a queue that no worker reads, until the test passes them on.

A countdown would do the same, but on a busy machine it may be over before the test has looked.
"""

from __future__ import annotations

import json
from typing import Any

from support.waiting import wait_until


def held_queue(label: str) -> str:
    """The queue in which the messages of this label are held."""
    return f"held-{label}"


def pass_on(label: str, worker: Any, count: int = 1) -> None:
    """Wait for so many held messages, and move them to the queue of a worker on Redis."""
    with worker.app.connection_for_write() as connection:
        client = connection.default_channel.client
        for _ in range(count):
            message = json.loads(wait_until(lambda: client.rpop(held_queue(label)), "it is held"))
            # Or a run that is requeued would be held again.
            message["properties"]["delivery_info"]["routing_key"] = worker.worker_queue
            client.lpush(worker.worker_queue, json.dumps(message))
