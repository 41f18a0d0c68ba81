"""Signals that say what has happened to locks, for metrics and tracing.

Connect to them as to Celery's own::

    @lock_refused.connect
    def count(sender, event, **kwargs):
        refused.labels(event.task_name, event.outcome).inc()

``sender`` is the task, the app for a manual lock, or ``None`` for an outage. ``event`` is a
``LockEvent``, or an ``OutageEvent``.

Keep receivers fast, because they run in the process that holds the lock. For a task that is waiting
in the worker, or whose pool process was killed, they run in the worker's main process. If a
receiver raises an exception, Celery logs it and carries on.

A workflow sends ``lock_acquired`` from its first task and ``lock_released`` from its last step,
both with the name and id of the first task. If it loses its lock, every running step sends
``lease_lost``. If the lock expires between two steps, no signal is sent.
"""

from __future__ import annotations

from dataclasses import dataclass

from celery.utils.dispatch import Signal

from .errors import Holder

__all__ = [
    "LockEvent",
    "OutageEvent",
    "lease_lost",
    "lock_acquired",
    "lock_refused",
    "lock_released",
    "outage_began",
    "outage_ended",
]


@dataclass(frozen=True)
class LockEvent:
    """The ``event`` argument that receivers of the lock signals get.

    Attributes:
        task_name: The name of the task, or of the manual lock.
        task_id: The id of the task. Empty for a manual lock, and for a duplicate call that was not
            sent.
        lock_key: The lock key.
        fencing_token: The fencing token of the lease, or 0 in ``lock_refused``.
        at: When the lock was requested: ``"start"`` when a task starts, ``"publish"`` when a call
            is sent, and ``"hand"`` for a manual lock.
        scope: The task's ``lock_scope``.
        policy: The task's ``on_conflict``, or what its callable returned. ``None`` if the callable
            was not called, and for a manual lock.
        holder: Only in ``lock_refused``: who holds the lock, if that is known. With several
            holders, it is one of them. For a debounced call, it is the newer call.
        outcome: Only in ``lock_refused``: what happens to the task, which is ``"skip"``,
            ``"fail"``, ``"wait"`` or ``"join"``.
        waited: Only in ``lock_acquired`` and ``lock_refused``: how many seconds the task has waited
            for its lock. This excludes outages, and time spent waiting for another copy of the same
            message.
        requeues: Only in ``lock_acquired`` and ``lock_refused``: how many times the task was
            requeued or set aside to wait in the worker.
        held: Only in ``lock_released`` and ``lease_lost``: seconds since the lock was acquired.
    """

    task_name: str
    task_id: str
    lock_key: str
    fencing_token: int = 0
    at: str = "start"
    scope: str = "one_running"
    policy: str | None = None
    holder: Holder | None = None
    outcome: str | None = None
    waited: float = 0.0
    requeues: int = 0
    held: float = 0.0


@dataclass(frozen=True)
class OutageEvent:
    """The ``event`` argument that receivers of ``outage_began`` and ``outage_ended`` get.

    Attributes:
        store: The address of the lock store, without its password.
        reason: The error with which the outage began.
        lasted: Only in ``outage_ended``: how many seconds the outage lasted.
    """

    store: str
    reason: str
    lasted: float = 0.0


#: A task has acquired its lock, and its code starts now. One of the next two signals follows,
#: unless the whole worker is killed, or its process is and the lock expires before Celery notices.
lock_acquired = Signal(name="lock_acquired", providing_args={"event"})
#: A task has released its lock. If the lock store was down at that moment, that is retried.
lock_released = Signal(name="lock_released", providing_args={"event"})
#: A task has lost its lock while it is still running. This is usually sent from the thread that
#: renews locks.
lease_lost = Signal(name="lease_lost", providing_args={"event"})
#: A task has found its lock held or repeats a success within its ``lock_duplicate_window``, or a
#: call was not sent because it is a duplicate. A waiting task sends this once, however often it
#: tries, and once more if it gives up.
lock_refused = Signal(name="lock_refused", providing_args={"event"})
#: This process can no longer reach the lock store.
outage_began = Signal(name="outage_began", providing_args={"event"})
#: This process can reach the lock store again.
outage_ended = Signal(name="outage_ended", providing_args={"event"})
