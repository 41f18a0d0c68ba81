"""What programs pickle, in caches and result backends.

``python -m support.releases.pickled`` prints a line for each: its class, and the pickle.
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
from support.releases.released import imported
from support.releases.surface_in_use import new_app, new_task

if __name__ == "__main__":
    holder = Holder("1", "one@shop", 7, 1.0, 2)
    task = new_task(new_app())
    with held(task.lock("anvil")):
        skipped = task.apply(("anvil",), task_id="2")
    package, later = celery_singleton_lock, []
    if imported().has_limits:
        later += [package.Seat(holder, 3)]
    if imported().has_overrides:
        use = package.RateUse(package.Rate(100, 60.0), 3, 0.0)
        override = package.Override((use.rate,), False, "ann@desk", 60.0)
        later += [use.rate, use, override, package.Limits((use,), None, override)]
    if imported().has_workflows:
        step = package.Step("buy", "1", "one@shop")
        later += [step, package.WorkflowStatus(7, False, False, 1.0, 1, 0, (step,))]
    for value in (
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
        *later,
    ):
        print(type(value).__name__, pickle.dumps(value, protocol=4).hex())
