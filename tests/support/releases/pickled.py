"""What programs pickle, in caches and result backends.

``python tests/support/releases/pickled.py`` prints a line for each: its
class, and the pickle.
"""

from __future__ import annotations

import pickle

import celery_singleton_lock
from celery_singleton_lock import (
    ConfigurationError,
    DuplicateTaskError,
    Holder,
    KeyDerivationError,
    LeaseLostError,
    LockEvent,
    LockHeldError,
    LockStatus,
    OutageEvent,
    StoreError,
    Waiter,
)
from celery_singleton_lock.testing import held
from released import imported
from surface_in_use import new_app, new_task

if __name__ == "__main__":
    holder = Holder("1", "one@shop", 7, 1.0, 2)
    task = new_task(new_app())
    with held(task.lock("anvil")):
        skipped = task.apply(("anvil",), task_id="2")
    for each in (
        holder,
        DuplicateTaskError("It was skipped", holder),
        LockHeldError("It failed", holder),
        KeyDerivationError("buy", "sku", "is wrong"),
        LeaseLostError(),
        StoreError("away", is_unsent=True),
        ConfigurationError("wrong"),
        LockEvent("buy", "1", "key", holder=holder),
        OutageEvent("redis://", "away"),
        LockStatus("key", holder),
        Waiter("1", "one@shop", 7, 1.0, "parked"),
        skipped,
        task.AsyncResult("1"),
        *([celery_singleton_lock.Seat(holder, 3)] if imported().has_limits else []),
    ):
        print(type(each).__name__, pickle.dumps(each, protocol=4).hex())
