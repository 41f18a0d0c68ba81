"""What happened to locks, for metrics and tracing.

Connect as to Celery's own signals::

    @lock_refused.connect
    def count(sender, event, **kwargs):
        refused.labels(event.task_name, event.outcome).inc()

``sender`` is the task; of a manual lock it is the app, and of an outage ``None``.

Receivers run between Celery's own hooks: keep them short. They run in the process that has the
lock, ``lease_lost`` mostly in its renewal thread. For a run that waits without a slot, and for one
whose process was killed, they run in the worker's main process. What they raise is logged by Celery
and changes nothing. A signal without a receiver costs a run next to nothing.
"""

from __future__ import annotations

from dataclasses import dataclass

from celery.utils.dispatch import Signal

from .errors import Holder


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


#: A run has the lock; its body starts now. Each lock that is acquired ends with one of the next
#: two signals. Exceptions: its whole worker is killed; or its process is, and the lock expires
#: before Celery notices, which can take a second.
lock_acquired = Signal(name="lock_acquired", providing_args={"event"})
#: A run is done with its lock. If the store did not answer then, the lock expires by itself.
lock_released = Signal(name="lock_released", providing_args={"event"})
#: A lease ended although its run continues: another run may have the lock.
lease_lost = Signal(name="lease_lost", providing_args={"event"})
#: A run found its lock held, or a publish was a duplicate. A run that waits sends it once, however
#: often it tries, and once more if it ends without the lock.
lock_refused = Signal(name="lock_refused", providing_args={"event"})
#: The lock store does not answer this process any more. Runs wait; nothing is lost.
outage_began = Signal(name="outage_began", providing_args={"event"})
#: The lock store answers this process again.
outage_ended = Signal(name="outage_ended", providing_args={"event"})
