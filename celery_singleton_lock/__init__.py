"""Celery tasks that run at most once at a time, across the whole worker fleet.

::

    from celery_singleton_lock import SingletonTask, lock

    @app.task(base=SingletonTask, lock_args="sku", on_conflict="wait")
    def decrement_stock(sku, quantity): ...

    with lock(app, "inventory", sku):  # outside a task
        ...

What you use:

- ``SingletonTask``: the base class of tasks that lock; its attributes are the options.
- ``lock``: a ``Lock`` outside a task. Acquired, it is a ``Lease``, as ``self.lease`` is in a task.
- ``locks``: all ``Locks`` of an app, each a ``LockStatus``, and the line of each, of ``Waiter``.
  With ``lock_limit``, each holder has a ``Seat``. ``Limits`` has the ``RateUse`` of each ``Rate``,
  and each ``Override`` by an operator. A ``WorkflowStatus`` has a workflow's steps, each a
  ``Step``.
- ``outside_workflow``: calls in this block are no steps of the current workflow.
- ``SingletonResult``: what ``delay()`` returns: ``is_duplicate`` and ``holder``.
- ``Conflict``: what an ``on_conflict`` callable gets. ``Holder``: who has a lock.
- ``lock_acquired``, ``lock_refused``, ``lock_released``, ``lease_lost``: signals, each with a
  ``LockEvent``. ``outage_began``, ``outage_ended``: likewise, with an ``OutageEvent``.

What you catch (all are a ``SingletonError``):

- ``DuplicateTaskError``: the run was skipped. ``LockHeldError``: it failed, or waited too long.
- ``LeaseLostError``: another run may have the lock. ``StoreError``: the store did not answer.
- ``DeliveryLimitError``: the run has killed its worker too often.
- ``ConfigurationError``, ``KeyDerivationError``: an option, or an argument, makes no sense.
"""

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

__version__ = "0.2.0"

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
