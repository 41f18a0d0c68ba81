"""Celery tasks that run only one instance at a time, or a limited number, across all workers.

::

    from celery_singleton_lock import SingletonTask, lock

    @app.task(base=SingletonTask, lock_args="sku", on_conflict="wait")
    def decrement_stock(sku, quantity): ...

    with lock(app, "inventory", sku):  # outside a task
        ...
"""

from .celery_glue import required_names as _names  # noqa: F401 -- first, to explain a failing import

# isort: split
from . import features as _features  # noqa: F401 -- registers them with the core
from .app.context import outside_workflow
from .callers.results import DuplicateTaskError, SingletonEagerResult, SingletonResult
from .errors import (
    ConfigurationError,
    DeliveryLimitError,
    Holder,
    KeyDerivationError,
    LeaseLostError,
    LockHeldError,
    SingletonError,
    StoreError,
)
from .inspection import Locks, locks
from .locking.lease import Lease
from .locking.stores.base import LockStatus, Seat, Waiter
from .locking.stores.limits import Limits, Override, RateUse
from .locking.stores.terms import Rate
from .locking.stores.workflows import Step, WorkflowStatus
from .manual_lock import Lock, lock
from .options.policies import Conflict
from .signals import (
    LockEvent,
    OutageEvent,
    lease_lost,
    lock_acquired,
    lock_refused,
    lock_released,
    outage_began,
    outage_ended,
)
from .task import SingletonTask

__version__ = "0.8.0"

__all__ = [
    "ConfigurationError",
    "Conflict",
    "DeliveryLimitError",
    "DuplicateTaskError",
    "Holder",
    "KeyDerivationError",
    "Lease",
    "LeaseLostError",
    "Limits",
    "Lock",
    "LockEvent",
    "LockHeldError",
    "LockStatus",
    "Locks",
    "OutageEvent",
    "Override",
    "Rate",
    "RateUse",
    "Seat",
    "SingletonError",
    "SingletonResult",
    "SingletonTask",
    "Step",
    "StoreError",
    "Waiter",
    "WorkflowStatus",
    "lease_lost",
    "lock",
    "lock_acquired",
    "lock_refused",
    "lock_released",
    "locks",
    "outage_began",
    "outage_ended",
    "outside_workflow",
]

# What is pickled, or stored in a result backend, names this package and not a module of it.
for _name in (*__all__, SingletonEagerResult.__name__):
    if isinstance(globals()[_name], type):
        globals()[_name].__module__ = __name__
