"""Whether the run for which a call would be dropped has stored its outcome already.

Celery stores that before the lock is released. And a worker that does not have this package yet
leaves the reservation of a call that it has run. In both cases, a caller who has seen the outcome
expects a new run.

So that a storm of duplicates does not become one of reads, a process asks the result backend only
once a second for each key. It asks sooner if it has read an outcome of that run itself.
"""

from __future__ import annotations

import math
import time
from collections import deque
from typing import Any

from ..callers.result_backend import has_body_ended, result_readers
from ..celery_glue.internals import watch_ready_results
from ..celery_glue.state import StateKey
from ..locking.stores.base import Reservation

#: Seconds after which a process asks the result backend again.
READ_AGAIN_AFTER = 1.0
#: How many keys it remembers that for, before it forgets all.
MOST_KEYS = 10_000

#: Of a task: the key of a lock or a reservation → when its run was last found to be unfinished.
_UNFINISHED_AT = StateKey[dict[str, float]](dict)
#: The task ids of the last results that this process has found to be ready.
_ready: deque[str] = deque(maxlen=100)

watch_ready_results(_ready.append)


def has_ended(task: Any, refusal: Reservation) -> bool:
    """Whether the result backend has the outcome of a run that is still reserved, or locked."""
    is_in_queue = refusal.attempt is not None  # otherwise a worker of ours has it, or has had it
    may_have_ended = refusal.is_running or is_in_queue
    if not (may_have_ended and refusal.is_stored):
        return False
    task_id = refusal.holder.task_id
    unfinished_at = _UNFINISHED_AT.get(task)
    now = time.monotonic()
    is_recent = now - unfinished_at.get(refusal.key, -math.inf) < READ_AGAIN_AFTER
    if is_recent and not refusal.is_to_be_resent and task_id not in _ready:
        return False
    if len(unfinished_at) >= MOST_KEYS:
        unfinished_at.clear()
    unfinished_at[refusal.key] = now  # before the read, or all threads would read at once
    if result_readers(type(task), task.app) != "all" and not refusal.is_running:
        return False
    if not has_body_ended(task, task_id):
        return False
    unfinished_at.pop(refusal.key, None)
    return True
