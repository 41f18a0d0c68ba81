"""Prometheus metrics for locks. This is the only module that needs prometheus_client.

- A workflow is one holder from its first task to its last step. If it loses its lock, it is left
  out of ``hold_seconds``, and counts in ``lost_total`` once for each running step.
- A pause is no held lock. Neither a pause nor an outage adds to ``wait_seconds``.
- A call that joins a line does not ask Redis, so it is missing from ``rate_limited_total``.
- The main process counts the release for a killed child, but may miss one of two that are killed
  together. Nobody counts the end of a killed worker's locks.
"""

from __future__ import annotations

import os
import time
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from typing import Any

from billiard.process import current_process
from celery.signals import worker_init, worker_process_init, worker_ready
from prometheus_client import REGISTRY, CollectorRegistry, Counter, Histogram, start_http_server
from prometheus_client import values as prometheus_values
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.multiprocess import MultiProcessCollector
from prometheus_client.registry import Collector

from .app.locks import AppLocks
from .app.schedules import beat_intervals
from .app.task_pauses import is_lock
from .app.this_worker import call_in_spawned_children
from .inspection import Locks
from .inspection.snapshots import LockSnapshot, with_limits, with_seats
from .locking.keys import lock_name_of
from .locking.stores.terms import UNLIMITED
from .options.lock_options import is_enabled
from .options.policies import POLICIES
from .signals import lease_lost, lock_acquired, lock_refused, lock_released, outage_began
from .text.escaping import escape, shorten
from .text.loggers import get_logger
from .thread_safety.mutexes import new_mutex

__all__ = ["count_locks", "watch_locks"]

logger = get_logger(__name__)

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


_note_pool_slot()  # a spawned process imports this module, and opens a file, before that signal


def _process_id() -> str:
    """The id of this process in the names of its metrics files, in place of the bare pid.

    A pool process has the same id as the one that it replaces.
    """
    return _pool_slots.get(os.getpid(), f"{os.getpid()}-main")


def _new_value(kind: str, *args: Any, **kwargs: Any) -> Any:
    """Where a metric keeps a number. It replaces ``ValueClass`` of prometheus_client.

    The files of gauges keep their pids, by which ``mark_process_dead()`` finds them. None is ours.
    """
    value_class = _by_pid if kind == "gauge" else _by_slot
    return value_class(kind, *args, **kwargs)


if _DIRECTORY in os.environ:  # if files had process ids for names, each dead child would leave one
    _by_pid = prometheus_values.ValueClass
    _by_slot = prometheus_values.MultiProcessValue(_process_id)
    if _by_pid is prometheus_values.MutexValue:  # the directory was set after that was imported
        _by_pid = prometheus_values.MultiProcessValue()
    prometheus_values.ValueClass = _new_value

_SECONDS = (0.1, 0.5, 1, 5, 15, 60, 300, 900, 3600)
_acquired = Counter("celery_singleton_acquired", "Locks acquired", ["task"])
_conflicts = Counter(
    "celery_singleton_conflicts", "Tasks that found their lock held", ["task", "outcome"]
)
_rate_limited = Counter(
    "celery_singleton_rate_limited", "Conflicts caused by a rate limit alone", ["task"]
)
_requeues = Counter(
    "celery_singleton_requeues",
    "Times a waiting task was requeued or set aside in its worker",
    ["task"],
)
_duplicates = Counter(
    "celery_singleton_duplicates", "Duplicate calls that were not enqueued", ["task"]
)
_lost = Counter("celery_singleton_lost", "Locks lost while their task was still running", ["task"])
_store_errors = Counter(
    "celery_singleton_store_errors", "Lock store outages, counted by each process that noticed one"
)
_wait = Histogram(
    "celery_singleton_wait_seconds",
    "Time spent waiting for a lock, by tasks that had to wait",
    ["task"],
    buckets=_SECONDS,
)
_hold = Histogram(
    "celery_singleton_hold_seconds",
    "Time from acquiring a lock to releasing or losing it",
    ["task"],
    buckets=_SECONDS,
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
    """Record lock metrics in this process and in the pool processes of its worker.

    Call it where you create the app. The metrics go to prometheus_client's default registry. With
    the prefork pool, set ``PROMETHEUS_MULTIPROC_DIR`` to an empty directory before you start the
    worker. Otherwise its main process cannot see what the pool processes count.

    Args:
        port: The port on which a worker serves its metrics over HTTP, including your own. By
            default, it starts no server.
    """
    for signal in (lock_acquired, lock_refused, lock_released, lease_lost, outage_began):
        signal.connect(_count)
    worker_init.connect(_count_in_children_too)
    worker_ready.connect(_start_at_zero)
    if port is not None:
        worker_ready.connect(partial(_serve, port=port), weak=False, dispatch_uid=__name__)


def _count_in_children_too(sender: Any, **_: Any) -> None:
    """A spawned process imports the tasks, but perhaps not the module that creates the app."""
    call_in_spawned_children(sender.app, _count_in_spawned_child)


def _count_in_spawned_child(_app: Any) -> None:
    count_locks()


def _start_at_zero(sender: Any, **_: Any) -> None:
    """Create the series of each task that locks, once the worker is ready.

    Prometheus's rate() and increase() ignore the first value of a series. Without a 0 to start
    from, they would miss a task's first conflict, wait or lost lock after each restart.
    """
    from .app.locked_tasks import tasks_that_lock  # only workers need it

    names = [_label(task.name) for task in tasks_that_lock(sender.app)]
    # A policy that waits for the holder's result reports its own name as the outcome.
    sharing = [name for name, policy in POLICIES.items() if policy.shares_result]
    with _counting:
        for name in names:
            for metric in (_acquired, _rate_limited, _requeues, _duplicates, _lost, _wait, _hold):
                metric.labels(name)
            for outcome in ("skip", "fail", "wait", *sharing):
                _conflicts.labels(name, outcome)


def _count(signal: Any, event: Any, **_: Any) -> None:
    """Update the metrics for one signal of this package."""
    with _counting:
        if signal is outage_began:
            _store_errors.inc()
            return
        if (label := _label(event.task_name)) != event.task_name:
            event = replace(event, task_name=label)
        if signal is lock_acquired:
            _acquired.labels(event.task_name).inc()
            _lost.labels(event.task_name)  # alerts on its increase need to have seen a 0
            _count_wait(event)
        elif signal is not lock_refused:  # lock_released or lease_lost
            # Each running step of a workflow reports the loss, and a later one may undo it.
            if signal is lock_released or event.scope != "workflow":
                _hold.labels(event.task_name).observe(event.held)
            if signal is lease_lost:
                _lost.labels(event.task_name).inc()
        elif event.at == "publish":
            _duplicates.labels(event.task_name).inc()
        else:
            _conflicts.labels(event.task_name, event.outcome).inc()
            if event.holder and event.holder.state == "rate_limited":
                _rate_limited.labels(event.task_name).inc()
            if event.outcome in ("skip", "fail"):
                _count_wait(event)


def _label(name: str) -> str:
    """The name of a task or a lock as a label. That of a manual lock may come from a user."""
    return escape(shorten(name))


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
            "The metrics on port %d are incomplete, because they leave out the pool processes. "
            "Set %s to an empty directory before you start the worker",
            port,
            _DIRECTORY,
        )
    start_http_server(port, registry=registry)


def watch_locks(app: Any) -> Collector:
    """Report the app's held locks and waiting tasks each time Prometheus scrapes this process.

    Call it in one process, not in every worker. Each scrape scans the lock store and the backlogs
    in the broker, so every process would report the same numbers.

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
        """Scan the lock store. The registry calls this for each scrape."""
        gauge = partial(GaugeMetricFamily, labels=["task"])
        held = gauge("celery_singleton_held", "Locks currently held")
        waiting = gauge("celery_singleton_waiting", "Tasks waiting for a lock")
        oldest = gauge("celery_singleton_oldest_hold_seconds", "Age of the oldest held lock")
        holders = gauge("celery_singleton_holders", "Tasks currently holding a lock")
        runnable = gauge("celery_singleton_runnable", "Tasks that are running or could start now")
        for_rate = gauge("celery_singleton_waiting_for_rate", "Tasks waiting for a rate limit")
        by_name = defaultdict(list)
        locks = Locks(self._app)
        # No gauge counts queued calls, and a deep queue would make each scrape slow.
        statuses = filter(is_lock, locks._statuses(with_queued=False))
        found = with_seats(locks, statuses, with_workflows=False)
        # Rates and overrides matter only to a line.
        waited_for = with_limits(locks, (status for status in found if status.waiting))
        for lock in (*waited_for, *(status for status in found if not status.waiting)):
            by_name[_label(lock_name_of(lock.key))].append(lock)
        for name, its_locks in by_name.items():
            running = [[one for one in lock.holders if one.state == "held"] for lock in its_locks]
            since = [holder.since for runner in running for holder in runner]
            held.add_metric([name], sum(map(bool, running)))
            holders.add_metric([name], len(since))
            waiting.add_metric([name], sum(lock.waiting for lock in its_locks))
            oldest.add_metric([name], max(0.0, time.time() - min(since)) if since else 0.0)
            runnable.add_metric([name], sum(map(_runnable, its_locks)))
            for_rate.add_metric([name], sum(e.waiting for e in its_locks if e.is_rate_limited))
        return iter((held, waiting, oldest, holders, runnable, for_rate, *self._intervals()))

    def _intervals(self) -> list[GaugeMetricFamily]:
        """If the app has a schedule: the gauge by which an alert knows how often tasks are due."""
        gauge = GaugeMetricFamily(
            "celery_singleton_interval_seconds",
            "Longest time between two scheduled calls",
            labels=["task", "lock"],
        )
        by_task = defaultdict(list)
        for interval in beat_intervals(self._app):
            by_task[interval.task_name].append(interval.longest)
        for name, of_entries in by_task.items():
            lock_name = getattr(self._app.tasks.get(name), "lock_name", None) or ""
            gauge.add_metric([_label(name), _label(lock_name)], min(of_entries))
        return [gauge] if by_task else []


def _runnable(lock: LockSnapshot) -> int:
    """How many worker processes a lock can keep busy."""
    states = [holder.state for holder in lock.holders if holder.task_id]
    busy = states.count("held") + (0 if lock.pause else states.count("handed_over"))
    waiting = 0 if lock.pause else min(lock.waiting, _starts_left(lock))
    of_tasks = max((task.terms.limit for task in lock.tasks), default=1)
    # More may run than the limit allows, because a lower limit stops no run.
    return max(busy, min(lock.in_force(lock.own_limit or of_tasks), busy + waiting))


def _starts_left(lock: LockSnapshot) -> int:
    """How many starts the rates allow now. At least 1: a worker has to be there for the next."""
    limits = lock.limits
    tasks = lock.tasks
    left = [use.rate.starts - use.used for use in limits.rates]
    override = limits.rate_override
    if override is None or override.is_ceiling:
        # The store knows a task's rates only while it has recent starts.
        own = (min((r.starts for r in task.terms.rates or ()), default=UNLIMITED) for task in tasks)
        left.append(max(own, default=UNLIMITED))
    is_rate_known = limits.rates or lock.seats
    if not is_rate_known and any(callable(task.lock_rate) for task in tasks):
        return 1  # the first start will show the rate
    return max(1, min(left))
