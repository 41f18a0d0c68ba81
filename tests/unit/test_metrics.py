"""What happens to locks is counted, by the package and by what its page has readers copy."""

from __future__ import annotations

import math
import os
import re
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from celery import Celery
from prometheus_client import REGISTRY

from celery_singleton_lock import (
    Holder,
    LockEvent,
    SingletonTask,
    inspection,
    lease_lost,
    lock,
    lock_acquired,
    lock_refused,
    lock_released,
    locks,
    outage_began,
    prometheus,
)
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.locking.stores.base import Claimant, LockRequest, Place
from celery_singleton_lock.locking.stores.limits import rate_limit
from celery_singleton_lock.locking.stores.terms import Rate
from celery_singleton_lock.text.escaping import shorten
from celery_singleton_lock.worker.monitoring import _Sender
from support.unit.limited_tasks import Runs

PAGE = (Path(__file__).parents[2] / "docs" / "operations" / "monitoring.md").read_text("utf-8")


@pytest.fixture
def counted():
    """What is counted for a task of this test: the value of a metric."""
    prometheus.count_locks()

    def counted(name, **labels):
        return REGISTRY.get_sample_value(f"celery_singleton_{name}", labels)

    yield counted
    for signal in (lock_acquired, lock_refused, lock_released, lease_lost, outage_began):
        assert signal.disconnect(prometheus._count)


def test_a_run_that_waited_is_counted_from_its_conflict_to_its_release(counted):
    for signal, fields in [
        (lock_refused, {"outcome": "wait"}),
        (lock_acquired, {"waited": 7.0, "requeues": 3}),
        (lock_released, {"held": 2.0}),
    ]:
        signal.send(sender=None, event=LockEvent("waits", "id", "key", **fields))

    assert counted("conflicts_total", task="waits", outcome="wait") == 1
    assert counted("acquired_total", task="waits") == 1
    assert counted("requeues_total", task="waits") == 3
    assert counted("wait_seconds_sum", task="waits") == 7
    assert counted("hold_seconds_sum", task="waits") == 2
    # An alert on its increase does not see a counter that begins with 1.
    assert counted("lost_total", task="waits") == 0


def test_failures_duplicates_and_lost_leases_are_counted(counted):
    for signal, fields in [
        (lock_refused, {"outcome": "fail", "waited": 5.0, "requeues": 2}),
        (lock_refused, {"outcome": "skip", "at": "publish"}),
        (lease_lost, {"held": 4.0}),
    ]:
        signal.send(sender=None, event=LockEvent("loses", "id", "key", **fields))

    assert counted("conflicts_total", task="loses", outcome="fail") == 1
    assert counted("conflicts_total", task="loses", outcome="skip") is None
    assert counted("wait_seconds_sum", task="loses") == 5
    assert counted("requeues_total", task="loses") == 2
    assert counted("duplicates_total", task="loses") == 1
    assert counted("lost_total", task="loses") == 1
    assert counted("hold_seconds_count", task="loses") == 1


@pytest.mark.parametrize("outcome", ["skip", "join"])
def test_a_starting_worker_reports_zero_for_each_task_that_locks(counted, outcome):
    app = Celery("zero", set_as_current=False, changes={"singleton_store_url": "memory://"})

    @app.task(name="locks", base=SingletonTask, shared=False)
    def locking(): ...

    @app.task(name="plain", shared=False)
    def plain(): ...

    prometheus._start_at_zero(SimpleNamespace(app=app))

    for name in ("lost_total", "duplicates_total", "wait_seconds_count"):
        assert counted(name, task="locks") == 0
        assert counted(name, task="plain") is None
    assert counted("conflicts_total", task="locks", outcome=outcome) == 0


def test_an_outage_is_counted(counted):
    before = counted("store_errors_total")
    outage_began.send(sender=None, event=None)

    assert counted("store_errors_total") == before + 1


def test_a_worker_warns_if_its_metrics_would_miss_its_child_processes(monkeypatch, caplog):
    served = []
    monkeypatch.setattr(prometheus, "start_http_server", lambda *port, **_: served.append(port))
    monkeypatch.delenv("PROMETHEUS_MULTIPROC_DIR", raising=False)
    app = Celery("shop", set_as_current=False, changes={"singleton_store_url": "memory://"})

    prometheus._serve(SimpleNamespace(app=app), port=9540)
    assert caplog.text == ""
    AppLocks.of(app).runs_in_children = True
    prometheus._serve(SimpleNamespace(app=app), port=9540)

    assert "Set PROMETHEUS_MULTIPROC_DIR to an empty directory" in caplog.text
    assert served == [(9540,), (9540,)]


def test_the_main_process_keeps_its_main_id_under_the_solo_pool():
    prometheus._note_pool_slot()  # Celery's signal, which the solo pool sends too

    assert prometheus._process_id() == f"{os.getpid()}-main"


@pytest.fixture
def watched():
    """An app whose locks are looked at when Prometheus asks."""
    app = Celery("shop", set_as_current=False, changes={"singleton_store_url": "memory://"})
    watch = prometheus.watch_locks(app)
    yield app
    REGISTRY.unregister(watch)


def test_the_gauges_show_held_locks_until_they_are_released(watched):
    names = ["held", "waiting", "oldest_hold_seconds"]

    def seen():
        labels = {"task": "inventory"}
        return [REGISTRY.get_sample_value(f"celery_singleton_{name}", labels) for name in names]

    with lock(watched, "inventory", "anvil"), lock(watched, "inventory", "rope"):
        held, waiting, oldest = seen()

    assert (held, waiting) == (2, 0)
    assert oldest > 0
    assert seen() == [None] * 3


def test_the_metrics_page_lists_exactly_the_exported_metrics(watched):
    watched.conf.beat_schedule = {"often": {"task": "report", "schedule": 60}}
    ours = [family for family in REGISTRY.collect() if family.name.startswith("celery_singleton_")]
    names = {family.name + ("_total" if family.type == "counter" else "") for family in ours}

    found = {name.removesuffix("_bucket") for name in re.findall(r"celery_singleton_\w+", PAGE)}
    assert found - {"celery_singleton_lock"} == names


def test_control_characters_in_a_label_are_escaped(counted):
    name = "customer \x1b]0;title\x07\n"
    app = Celery("labels", set_as_current=False, changes={"singleton_store_url": "memory://"})
    with lock(app, name):
        held = next(iter(prometheus._Watch(app).collect())).samples

    shown = "customer \\x1b]0;title\\x07\\n"
    assert counted("acquired_total", task=shown) == 1
    assert [sample.labels["task"] for sample in held] == [shown]


def test_the_gauges_count_holders_even_if_the_oldest_seat_is_only_kept(watched):
    key, store = lock(watched, "sync").key, AppLocks.of(watched).store
    for run in "abc":
        store.acquire(LockRequest(key, f"3.{run}", 600.0, Claimant(run, "celery@here", 7)))
    store.release(key, "3.a", at_least_for=600.0)

    assert REGISTRY.get_sample_value("celery_singleton_held", {"task": "sync"}) == 1
    assert REGISTRY.get_sample_value("celery_singleton_holders", {"task": "sync"}) == 2


@pytest.mark.parametrize(("limit", "runnable"), [(1, 1), (2, 2), (5, 3)])
def test_the_runnable_gauge_does_not_exceed_the_lock_limit(watched, limit, runnable):
    key, store = lock(watched, "sync").key, AppLocks.of(watched).store
    for run in "abc":
        claimant = Claimant(run, "celery@here", 7)
        store.acquire(LockRequest(key, f"{limit}.{run}", 600.0, claimant, Place()))

    assert REGISTRY.get_sample_value("celery_singleton_runnable", {"task": "sync"}) == runnable


def test_with_the_memory_store_no_broker_is_asked_for_backlogs(watched):
    watched.conf.broker_url = "redis://broker.invalid"
    watched.connection_for_write = Mock()

    with lock(watched, "sync"):
        assert REGISTRY.get_sample_value("celery_singleton_waiting", {"task": "sync"}) == 0
    watched.connection_for_write.assert_not_called()


def test_a_refusal_by_a_rate_has_an_additional_counter(counted):
    for holder in (rate_limit(Rate(5, 1.0), 0.5, 1.0), Holder("a", "celery@here", 7, 1.0, 1), None):
        event = LockEvent("quota", "id", "key", outcome="skip", holder=holder)
        lock_refused.send(sender=None, event=event)

    assert counted("conflicts_total", task="quota", outcome="skip") == 3
    assert counted("rate_limited_total", task="quota") == 1


@pytest.mark.parametrize(
    ("task", "limit", "runnable"),
    [("api", None, 3), ("api", 2, 2), ("export", 20, 20), ("by_plan", None, 1), ("by_plan", 9, 1)],
)
def test_the_runnable_gauge_of_a_backlog_is_capped_by_its_limit_and_rate(
    watched, monkeypatch, task, limit, runnable
):
    key = Runs(watched).key(task)
    monkeypatch.setattr(inspection.Locks, "_in_backlogs", lambda _: {key: 100_000})
    if limit:
        locks(watched).set_limit(key, seconds=600, limit=limit)

    assert REGISTRY.get_sample_value("celery_singleton_runnable", {"task": task}) == runnable


def test_a_scrape_reads_rates_and_overrides_only_of_locks_with_a_line(watched):
    runs, store = Runs(watched), AppLocks.of(watched).store
    runs.ask("api", "a", "idle")
    key = runs.ask("api", "bcde")
    store.limits = Mock(wraps=store.limits)

    list(prometheus._Watch(watched).collect())

    store.limits.assert_called_once_with([key])


def test_the_refusal_event_names_the_rate():
    step, holder = Mock(), rate_limit(Rate(5, 1.0), 0.5, 1.0)
    event = LockEvent("quota", "id", "key", outcome="skip", holder=holder)

    _Sender._on_refused(step, SimpleNamespace(lock_limit=math.inf), event)

    fields = {"outcome": "skip", "holder": None, "limit": None, "rate": "5 per 1 s"}
    assert step._send.call_args.kwargs == fields


def test_very_long_lock_names_become_short_labels_that_differ(counted):
    names = [f"{'x' * 5000}{middle}{'x' * 5000}" for middle in "ab"]
    for name in names:
        lock_acquired.send(sender=None, event=LockEvent(name, "id", "key"))

    assert [counted("acquired_total", task=shorten(name)) for name in names] == [1, 1]
