"""Copies of one message: once the run of one copy has succeeded, no other copy runs.

A broker delivers a message again when a worker dies, when it is not acknowledged in time, and when
it waits for its eta for longer than that. The run that succeeds leaves a mark in the store, in the
same step that frees its lock. A copy that asks for the lock finds the mark there. Marks need no
result backend. A mark names one publish, so a later message with the same task id runs.
"""

from __future__ import annotations

import time
from typing import Any

from ..callers.result_backend import has_succeeded
from ..locking.keys import message_key
from ..locking.stores.base import Mark
from ..options.lock_options import LONGEST, setting
from .broker import LONGEST_IN_BACKLOG, read_visibility_timeout
from .delivery import Delivery
from .headers import Waiting

#: Seconds. If a run starts later than this after its message was received, a copy is likely: the
#: broker may have delivered the message again before it was acknowledged.
LONG_AGO = 1.0
#: Seconds that a mark outlives the visibility timeout. With Redis as the broker, kombu looks only
#: every 100 s for messages to deliver again, and such a copy may then wait for a slot.
MARGIN = 180.0


def done_mark(
    task: Any, task_id: str, delivery: Delivery, waiting: Waiting, key: str
) -> Mark | None:
    """The "done" mark that keeps copies of a message from running; ``None`` if it has no id.

    The store writes the mark when the run succeeds, but only if copies are likely (``is_needed``),
    or if one has asked for the lock meanwhile. So most runs pay nothing for it.
    """
    if not delivery.message_id:
        return None
    is_old = time.monotonic() - delivery.received_at > LONG_AGO
    has_moved = waiting.is_redelivered or waiting.requeues > 0
    is_needed = bool(task.acks_late or has_moved or is_old)
    seconds = redelivered_within(task.app, delivery)
    if delivery.is_amqp and waiting.is_redelivered and waiting.place:
        seconds = max(seconds, LONGEST_IN_BACKLOG + MARGIN)  # a killed worker may have left a copy
    return Mark(message_key(key, "done", delivery.message_digest(task_id)), seconds, is_needed)


def redelivered_within(app: Any, delivery: Delivery) -> float:
    """Seconds within which the broker delivers a message again that was not acknowledged."""
    told = read_visibility_timeout(setting(app, "broker_transport_options"))
    # Much longer times break the arithmetic of servers.
    return min(max(told, delivery.visibility_timeout), LONGEST) + MARGIN


def has_a_copy_succeeded(task: Any, task_id: str, delivery: Delivery) -> bool:
    """Whether the result backend has the success of a run of this message.

    This finds a run that died after it stored its result, and before it left its mark in the lock
    store. False if other queues get the message too, because the success may be that of their copy.
    """
    return delivery.is_alone and has_succeeded(task, task_id, delivery.published_at)
