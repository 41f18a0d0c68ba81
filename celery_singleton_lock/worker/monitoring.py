"""Events for monitors about refused runs and lost leases, from workers with events (``-E``)."""

from __future__ import annotations

import os
from functools import partial
from typing import Any

from celery import bootsteps

from ..app.background import BackgroundJobs
from ..app.this_worker import THIS_WORKER, call_in_spawned_children
from ..options.lock_options import is_enabled
from ..signals import LockEvent, lease_lost, lock_refused
from ..text.loggers import get_logger
from ..thread_safety.forks import without_forks

logger = get_logger(__name__)


class Monitoring(bootsteps.StartStopStep):
    """Notifies monitors when a run finds its lock held, and when a run loses its lease.

    The events are ``singleton-refused`` and ``singleton-lost``. They are not named ``task-…``:
    monitors would take them for states of the task. A thread sends them, because a broker may hang,
    and neither a run nor the renewal of leases may wait for that.
    """

    requires = ("celery.worker.components:Pool",)

    def include_if(self, worker: Any) -> bool:
        """Include this step only if the worker sends task events (``-E``) and locks are enabled."""
        return bool(worker.task_events) and is_enabled(worker.app)

    def create(self, worker: Any) -> None:
        """Connect to the signals before the pool starts, so that its processes inherit that."""
        self._sender = _Sender(worker.app, worker.hostname, weak=True)  # it ends with the worker
        call_in_spawned_children(worker.app, send_from_spawned_child)


def send_from_spawned_child(app: Any) -> None:
    """Send the events of this process for as long as it lives."""
    _Sender(app, THIS_WORKER.get(app).name, weak=False)


class _Sender:
    def __init__(self, app: Any, worker_name: str, weak: bool) -> None:
        self._app = app
        self._worker_name = worker_name
        self._background: tuple[int, BackgroundJobs] | None = None
        lock_refused.connect(self._on_refused, weak=weak)
        lease_lost.connect(self._on_lost, weak=weak)

    def _on_refused(self, sender: Any, event: LockEvent, **_: Any) -> None:
        holder = event.holder.task_id if event.holder else None
        limit = getattr(sender, "lock_limit", None) or 1  # the app sends for a manual lock
        if not isinstance(limit, int):  # a callable, or math.inf
            limit = None
        fields = {"outcome": event.outcome, "holder": holder, "limit": limit}
        if event.holder and event.holder.state == "rate_limited":
            fields.update(holder=None, rate=event.holder.worker)
        self._send("singleton-refused", event, **fields)

    def _on_lost(self, event: LockEvent, **_: Any) -> None:
        self._send("singleton-lost", event, fencing_token=event.fencing_token)

    def _send(self, kind: str, event: LockEvent, **fields: Any) -> None:
        """Have a thread of this process send a Celery event about a run's lock to monitors."""
        if event.at != "start":
            return  # a publish or a manual lock: a monitor knows no run that this is about
        # A fork copies no thread.
        if self._background is None or self._background[0] != os.getpid():
            self._background = os.getpid(), BackgroundJobs()
        fields = {"uuid": event.task_id, "name": event.task_name, "key": event.lock_key, **fields}
        self._background[1].run(partial(self._send_now, kind, fields))

    def _send_now(self, kind: str, fields: dict[str, Any]) -> None:
        try:
            with (
                without_forks(),
                self._app.events.default_dispatcher(hostname=self._worker_name) as dispatcher,
            ):
                dispatcher.send(kind, **fields)
        except Exception as error:  # noqa: BLE001 -- whatever the broker's client raises
            logger.debug("Could not send the monitoring event %s: %r", kind, error)
