"""Metrics of locks for Prometheus, counted from the signals. Only this needs prometheus_client."""

from __future__ import annotations

import os
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from billiard.process import current_process
from celery.signals import worker_process_init, worker_ready
from prometheus_client import REGISTRY, CollectorRegistry, Counter, Histogram, start_http_server
from prometheus_client import values as prometheus_values
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.multiprocess import MultiProcessCollector
from prometheus_client.registry import Collector

from .app.locks import AppLocks
from .app.task_pauses import TaskPauses
from .escaping import logger_of, plain
from .inspection import Locks
from .locking.keys import name_and_digest
from .locking.stores.base import LockStatus, Seat
from .mutexes import new_mutex
from .options.lock_options import is_enabled
from .signals import lease_lost, lock_acquired, lock_refused, lock_released, outage_began

logger = logger_of(__name__)

#: Where the processes of one worker leave their counts for each other.
_DIRECTORY = "PROMETHEUS_MULTIPROC_DIR"
#: Process id → the process's slot in the pool. A child that replaces another one has its slot.
_pool_slots: dict[int, str] = {}


@worker_process_init.connect
def _note_pool_slot(**_: Any) -> None:
    """In a new pool process, note its index in the pool, which names its metrics files.

    A child that replaces a dead one then reuses its files, so that they do not pile up.
    """
    index = getattr(current_process(), "index", None)
    if index is not None:  # else it is the solo pool, which has no process of its own
        _pool_slots[os.getpid()] = f"{os.getppid()}-{index}"


def _process_id() -> str:
    """The id of this process in the names of its metrics files, in place of the bare pid.

    A pool process has the same id as the one that it replaces.
    """
    return _pool_slots.get(os.getpid(), f"{os.getpid()}-main")


if _DIRECTORY in os.environ:  # if files had process ids for names, each dead child would leave one
    prometheus_values.ValueClass = prometheus_values.MultiProcessValue(_process_id)

_SECONDS = (0.1, 0.5, 1, 5, 15, 60, 300, 900, 3600)
_acquired = Counter("celery_singleton_acquired", "Locks that were acquired", ["task"])
_conflicts = Counter("celery_singleton_conflicts", "Runs that met a held lock", ["task", "outcome"])
_requeues = Counter("celery_singleton_requeues", "Times that a waiting run went back", ["task"])
_duplicates = Counter("celery_singleton_duplicates", "Calls that published nothing", ["task"])
_lost = Counter("celery_singleton_lost", "Leases that ended before their run", ["task"])
_store_errors = Counter("celery_singleton_store_errors", "Outages, by each process that saw one")
_wait = Histogram(
    "celery_singleton_wait_seconds", "Of runs that had to wait", ["task"], buckets=_SECONDS
)
_hold = Histogram(
    "celery_singleton_hold_seconds", "From acquired to released", ["task"], buckets=_SECONDS
)

#: A fork takes it too, so that no child is forked while a thread counts. The child would inherit a
#: locked mutex of prometheus_client, without the thread that releases it.
_counting = new_mutex()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_counting.acquire,
        after_in_parent=_counting.release,
        after_in_child=_counting.release,
    )


def count_locks(port: int | None = None) -> None:
    """Count what happens to locks, in this process and in those that it forks.

    Call it where the app is made. The metrics are in prometheus_client's default registry. Under
    the prefork pool, set ``PROMETHEUS_MULTIPROC_DIR`` to an empty directory before the worker
    starts, or its main process does not see what its children count.

    Args:
        port: Where a worker serves its metrics by HTTP, this package's and your own. By default it
            serves none.
    """
    for signal in (lock_acquired, lock_refused, lock_released, lease_lost, outage_began):
        signal.connect(_count)
    if port is not None:
        worker_ready.connect(partial(_serve, port=port), weak=False, dispatch_uid=__name__)


def _count(signal: Any, event: Any, **_: Any) -> None:
    """Update the metrics for one signal of this package."""
    with _counting:
        if signal is outage_began:
            _store_errors.inc()
            return
        if not event.task_name.isprintable():  # a manual lock may be named by a user
            event = replace(event, task_name=plain(event.task_name))
        if signal is lock_acquired:
            _acquired.labels(event.task_name).inc()
            _lost.labels(event.task_name)  # alerts on its increase need to have seen a 0
            _count_wait(event)
        elif signal is not lock_refused:  # lock_released or lease_lost
            _hold.labels(event.task_name).observe(event.held)
            if signal is lease_lost:
                _lost.labels(event.task_name).inc()
        elif event.at == "publish":
            _duplicates.labels(event.task_name).inc()
        else:
            _conflicts.labels(event.task_name, event.outcome).inc()
            if event.outcome in ("skip", "fail"):
                _count_wait(event)


def _count_wait(event: Any) -> None:
    """Count how long a run has waited, now that its wait has ended."""
    if event.waited:
        _wait.labels(event.task_name).observe(event.waited)
    if event.requeues:
        _requeues.labels(event.task_name).inc(event.requeues)


def _serve(sender: Any, port: int, **_: Any) -> None:
    """Start the HTTP server for the metrics, once the worker is ready."""
    registry = REGISTRY
    if _DIRECTORY in os.environ:
        registry = CollectorRegistry()
        MultiProcessCollector(registry)
    elif is_enabled(sender.app) and AppLocks.of(sender.app).runs_in_children:
        logger.warning(
            "The metrics at port %d miss what the worker's child processes count. Set %s to an "
            "empty directory before you start the worker",
            port,
            _DIRECTORY,
        )
    start_http_server(port, registry=registry)


def watch_locks(app: Any) -> Collector:
    """Count the locks of an app that are held now, and the waiting runs, whenever Prometheus asks.

    Call it in one process of your choice, not in each worker: it looks through the lock store and
    the broker's backlogs, and finds the same everywhere.

    Returns:
        The collector, which is now in prometheus_client's default registry.
    """
    watch = _Watch(app)
    REGISTRY.register(watch)
    return watch


class _Watch(Collector):
    def __init__(self, app: Any) -> None:
        self._app = app

    def describe(self) -> tuple[()]:
        """Name no metrics now, or the registry would call :meth:`collect` to learn their names."""
        return ()

    def collect(self) -> Iterator[GaugeMetricFamily]:
        """Look through the lock store now, because Prometheus asks."""
        held = GaugeMetricFamily("celery_singleton_held", "Locks held now", labels=["task"])
        waiting = GaugeMetricFamily("celery_singleton_waiting", "Runs that wait", labels=["task"])
        oldest = GaugeMetricFamily(
            "celery_singleton_oldest_hold_seconds", "Of the locks held now", labels=["task"]
        )
        holders = GaugeMetricFamily(
            "celery_singleton_holders", "Runs that hold a lock now", labels=["task"]
        )
        runnable = GaugeMetricFamily(
            "celery_singleton_runnable", "Runs that run, or could start now", labels=["task"]
        )
        by_name, locks = defaultdict(list), Locks(self._app)
        found = list(locks)
        taken = [each.key for each in found if each.holder]
        seats_of = dict(zip(taken, locks.seats(taken), strict=True))
        for lock in found:
            seats = seats_of.get(lock.key, ())
            starts = [seat.holder.since for seat in seats if seat.holder.state == "held"]
            by_name[name_and_digest(lock.key)[0]].append((lock, starts))
        for lock_name, its_locks in by_name.items():
            name, tasks = plain(lock_name), TaskPauses(self._app).tasks_of(lock_name)
            limit = max((each.terms.limit for each in tasks), default=1)
            counts = (_runnable(lock, seats_of.get(lock.key, ()), limit) for lock, _ in its_locks)
            runnable.add_metric([name], sum(counts))
            since = [each for _, starts in its_locks for each in starts]
            held.add_metric([name], sum(bool(starts) for _, starts in its_locks))
            holders.add_metric([name], len(since))
            waiting.add_metric([name], sum(lock.waiting for lock, _ in its_locks))
            oldest.add_metric([name], max(0.0, time.time() - min(since)) if since else 0.0)
        return iter((held, waiting, oldest, holders, runnable))


def _runnable(lock: LockStatus, seats: Sequence[Seat], limit: int) -> int:
    """How many slots a lock can keep busy. ``limit`` counts if there is no holder to give one."""
    states = [seat.holder.state for seat in seats if seat.holder.task_id]
    waiting = 0 if lock.pause else lock.waiting + states.count("handed_over")
    return min(min((seat.limit for seat in seats), default=limit), states.count("held") + waiting)
