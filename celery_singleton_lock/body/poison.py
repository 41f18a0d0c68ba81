"""Runs that kill their worker each time end: their queue would have dropped them by now.

A quorum queue counts how often a message comes back. A run that goes back by itself is a new
message, of which the queue knows nothing, so the lock store counts how often such a run starts.
"""

from __future__ import annotations

import time
from contextlib import suppress
from typing import TYPE_CHECKING

from ..callers.canvas import fail_downstream
from ..errors import DeliveryLimitError, SingletonError, StoreError
from ..locking.keys import message_key

if TYPE_CHECKING:
    from .run import Run

#: Seconds that a start is remembered: longer than any supervisor waits before it starts a worker.
REMEMBERED_FOR = 86_400.0


def fail_if_deadly(run: Run) -> None:
    """Count this start of a redelivered run, and fail it above its queue's delivery limit.

    This stops a poison message, which kills its worker each time. The run has its lock by now.
    Counting costs a round trip to the store.

    Raises:
        DeliveryLimitError: It has started too often without an end.
    """
    delivery, task = run.delivery, run.task
    if delivery.limit is None or not task.acks_late:
        return
    name = message_key(run.key, "starts", delivery.message_digest(run.id))
    starts = 0
    with suppress(StoreError):
        starts = run.locks.store.count_start(name, delivery.owner_token, REMEMBERED_FOR)
    if starts <= delivery.limit:  # the start at the first delivery is not counted
        return
    error = DeliveryLimitError(
        f"The worker of {task.name}[{run.id}] has died each time that it ran, and the delivery "
        f"limit of its queue is {delivery.limit}"
    )
    fail_downstream(task, error)
    raise error


def is_counted_by_queue(run: Run, reason: SingletonError) -> bool:
    """Whether a run that seems to have died should keep its message, and not publish a new one.

    A new message would reset the queue's delivery count, and a broker policy may have set a limit
    that no worker knows. This holds only for ``counted_for`` seconds: a dead run's lock expires,
    but a living holder may outlast RabbitMQ's acknowledgement timeout.
    """
    delivery, holder = run.delivery, getattr(reason, "holder", None)
    if not (run.task.acks_late and delivery.counted_returns):
        return False
    is_with_itself = holder is not None and holder.task_id == run.id
    is_recent = time.monotonic() - delivery.received_at < delivery.counted_for
    return is_recent and (delivery.has_died or is_with_itself)
