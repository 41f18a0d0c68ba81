"""What a worker says when it starts: what is legal, and will bite."""

from __future__ import annotations

import re
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import Mock

import celery
import pytest
from celery import Celery, Task
from celery.concurrency import prefork
from celery.schedules import crontab, schedule
from kombu import Exchange, Queue

from celery_singleton_lock import SingletonTask
from celery_singleton_lock.app.schedules import DAY, beat_intervals
from celery_singleton_lock.worker import startup_warnings
from celery_singleton_lock.worker.startup_warnings import warnings_on_tasks

pytestmark = pytest.mark.by_version


@pytest.fixture
def app():
    own = {"beat_schedule": {}}  # all apps share Celery's default
    return Celery("advice", set_as_current=False, broker="redis://localhost:1", changes=own)


def said(app, time_limit=None, soft_time_limit=None, pool_cls=prefork.TaskPool):
    limits = {"time_limit": time_limit, "soft_time_limit": soft_time_limit}
    worker = SimpleNamespace(app=app, pool_cls=pool_cls, **limits)
    return list(warnings_on_tasks(worker))


def add(app, name, base=SingletonTask, **options):
    app.task(base=base, shared=False, name=name, **options)(body)


def body():
    """Does nothing."""


class Batches(Task):
    """As that of celery-batches."""

    def Strategy(self, task, app, consumer):
        """Calls no hook of the task."""


@pytest.mark.parametrize("kind", ["quorum", "classic"])
@pytest.mark.parametrize("exchange", ["topic", "direct"])
def test_a_worker_warns_of_debounced_tasks_if_rabbitmq_delays_their_calls(app, kind, exchange):
    queue = Queue("celery", Exchange("shop", exchange), queue_arguments={"x-queue-type": kind})
    app.conf.update(broker_url="amqp://localhost:1", task_queues=[queue])
    add(app, "shop.index", lock_debounce=5, acks_late=True, reject_on_worker_lost=True)
    add(app, "shop.other")

    lines = said(app, time_limit=60)

    is_held_back = (kind, exchange) == ("quorum", "topic") and celery.VERSION >= (5, 5)
    assert ["shop.index are not debounced" in line for line in lines] == [True] * is_held_back


CHECKS = [
    name
    for name in vars(startup_warnings)
    if re.match("_?warn(ings_on|_of)_", name)
    and name not in ("warnings_on_tasks", "warnings_on_setup")
]


@pytest.mark.parametrize("broker", ["redis", "amqp"])
@pytest.mark.parametrize("check", CHECKS)
def test_a_check_that_fails_costs_only_its_own_warnings(app, broker, check, monkeypatch, caplog):
    app.conf.broker_url = f"{broker}://localhost:1"
    add(app, "shop.count", base=type("Both", (SingletonTask, Batches), {}), lock_sleep=1)
    worker = SimpleNamespace(
        app=app, pool_cls=prefork.TaskPool, time_limit=None, soft_time_limit=None
    )

    def all_lines():
        return {*warnings_on_tasks(worker), *startup_warnings.warnings_on_setup(worker)}

    monkeypatch.setattr(startup_warnings, check, Mock(return_value=[]))
    others = all_lines()
    failing = Mock(side_effect=RecursionError("a secret"))
    monkeypatch.setattr(startup_warnings, check, failing)

    assert all_lines() == others != set()
    logged = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    assert sum("failed with RecursionError" in line for line in logged) == failing.call_count
    assert "secret" not in str(logged)


def test_a_worker_warns_of_tasks_with_a_custom_strategy(app):
    add(app, "shop.count", base=type("Both", (SingletonTask, Batches), {}), time_limit=60)
    add(app, "shop.plain", base=Batches)

    (line,) = said(app)

    assert line.startswith("A custom Strategy is set for shop.count. If it")


@pytest.mark.parametrize(
    ("package", "is_known"),
    [("celery.concurrency.solo", True), ("celery_aio_pool", True), ("x", False)],
)
def test_a_worker_warns_of_an_unknown_pool(app, package, is_known):
    pool = type("Pool", (), {"__module__": package})
    add(app, "shop.a", time_limit=60)

    lines = said(app, pool_cls=pool)

    assert any(line.startswith("The pool x.Pool is not") for line in lines) != is_known


def test_a_worker_warns_of_tasks_without_a_time_limit(app):
    for name in ("shop.a", "shop.b", "shop.c", "shop.d", "shop.e"):
        add(app, name)
    add(app, "shop.ended", time_limit=60)
    add(app, "shop.plain", base=Task)

    (line,) = said(app)

    assert (
        "No time limit applies to shop.a, shop.b, shop.c and 2 more (celery singleton doctor"
        in line
    )
    assert "task_time_limit" in line


def test_a_worker_wide_time_limit_silences_the_warning(app):
    add(app, "shop.a")

    assert said(app, time_limit=60) == []


def test_the_workers_time_limit_applies_only_to_tasks_without_their_own(app):
    add(app, "shop.a", acks_late=True)
    add(app, "shop.b", acks_late=True, time_limit=60)

    (line,) = said(app, time_limit=3601)

    assert "time limit of shop.a, so " in line


def pool_in(module):
    """A subclass of the pool in this module, without importing gevent or eventlet."""
    return type("Own", (type("TaskPool", (), {"__module__": module}),), {"__module__": "celery.x"})


@pytest.mark.parametrize("owner", ["worker", "task"])
@pytest.mark.parametrize("limit", ["time_limit", "soft_time_limit"])
@pytest.mark.parametrize(
    ("module", "enforced", "remedy"),
    [
        ("celery.concurrency.prefork", ("time_limit",), "A soft time limit is not enough"),
        ("celery.concurrency.gevent", ("time_limit",), "Set task_time_limit"),
        ("celery.concurrency.thread", (), "--pool prefork"),
        ("celery.concurrency.solo", (), "--pool prefork"),
        ("celery.concurrency.eventlet", (), "--pool prefork"),
        ("shop.prefork", (), "is not known to enforce"),
    ],
)
def test_only_a_time_limit_that_the_pool_enforces_counts(
    app, module, enforced, remedy, limit, owner
):
    limits = {"worker": {}, "task": {}, owner: {limit: 60}}
    add(app, "shop.a", **limits["task"])

    lines = said(app, pool_cls=pool_in(module), **limits["worker"])

    assert len(lines) == (limit not in enforced)
    assert all(
        line.startswith("No time limit applies to shop.a") and remedy in line for line in lines
    )


def test_tasks_that_are_routed_to_other_workers_need_no_time_limit_here(app):
    app.conf.task_routes = [lambda *_: 1 / 0, {"shop.far*": "far", "shop.near": {"queue": "near"}}]
    for name in ("shop.far_away", "shop.near", "shop.unrouted"):
        add(app, name)
    add(app, "shop.elsewhere")
    app.tasks["shop.elsewhere"].queue = "far"
    app.amqp.queues.select(["near"])

    (line,) = said(app, pool_cls="threads")

    assert line.startswith(
        "No time limit applies to shop.near, shop.unrouted, because the threads pool"
    )


@pytest.mark.parametrize(
    ("options", "transport_options", "is_short"),
    [
        ({"time_limit": 3601, "acks_late": True}, {}, True),
        ({"time_limit": 3600, "acks_late": True}, {}, False),
        ({"time_limit": 3601, "acks_late": False}, {}, False),
        ({"time_limit": 3601, "acks_late": True}, {"visibility_timeout": 4000}, False),
        ({"time_limit": 60, "acks_late": True}, {"visibility_timeout": 30}, True),
        ({"time_limit": 60, "default_retry_delay": 100}, {"visibility_timeout": 30}, True),
    ],
)
def test_a_visibility_timeout_that_is_too_short_is_reported(
    app, options, transport_options, is_short
):
    options = {"default_retry_delay": 1, **options}
    add(app, "shop.a", **options)
    app.conf.broker_transport_options = transport_options

    lines = said(app)

    assert len(lines) == is_short
    assert all("visibility_timeout" in line and "shop.a" in line for line in lines)


def test_there_is_no_visibility_timeout_warning_on_rabbitmq(app):
    app.conf.broker_url = "amqp://localhost:1"
    add(app, "shop.a", time_limit=9999, acks_late=True)

    assert said(app) == []


@pytest.mark.parametrize(
    ("settings", "options", "reason"),
    [
        ({}, {}, None),
        ({}, {"rate_limit": "10/s"}, "rate_limit"),
        ({"worker_eta_task_limit": 100}, {}, None),  # further calls wait in a backlog
        ({"broker_url": "amqp://localhost:1", "task_queues": True}, {}, "single-active-consumer"),
        ({"task_queues": True}, {}, None),  # Redis has none: the argument means nothing
        ({"broker_url": "amqp://localhost:1", "task_queues": False}, {}, None),
    ],
)
def test_tasks_that_cannot_wait_in_line_are_named_with_the_reason(app, settings, options, reason):
    if "task_queues" in settings:
        told = {"x-single-active-consumer": settings["task_queues"]}
        queue = Queue("celery", queue_arguments=told)
        settings = {**settings, "task_queues": [queue]}
    app.conf.update(settings, result_backend="cache+memory://")
    add(app, "shop.waits", on_conflict="wait", time_limit=60, **options)
    add(app, "shop.shares", on_conflict="join", time_limit=60, **options)
    add(app, "shop.named", lock_name="account", time_limit=60, **options)
    add(app, "shop.skips", time_limit=60, **options)

    lines = said(app)

    named = "Calls of shop.named, shop.shares, shop.waits that"
    assert [reason in line and named in line for line in lines] == ([True] if reason else [])


@pytest.mark.parametrize("option", ["lock_duplicate_window", "lock_min_hold_from_start"])
@pytest.mark.parametrize(
    ("when", "shortest", "longest"),
    [
        (60, 60, 60),
        (2.5, 2.5, 2.5),
        (timedelta(hours=1), 3600, 3600),
        (schedule(90, relative=True), 90, 90),
        (crontab(), 60, 60),
        (crontab(minute="*/7"), 4 * 60, 7 * 60),
        (crontab(minute=0, hour="1,23"), 2 * 3600, 22 * 3600),
        (crontab(minute=0, hour=6, day_of_week="mon-fri"), DAY, 3 * DAY),
        (crontab(minute=0, hour=6, day_of_week="sun"), 7 * DAY, 7 * DAY),
        (crontab(minute=0, hour=6, day_of_month=1), 28 * DAY, 31 * DAY),
    ],
)
def test_a_window_or_a_hold_has_to_be_shorter_than_the_interval(
    app, option, when, shortest, longest
):
    for name, seconds in {"shop.equal": shortest, "shop.shorter": shortest - 1}.items():
        add(app, name, **{option: seconds})
        app.add_periodic_task(when, app.signature(name), name=name)
    add(app, "shop.unscheduled", **{option: shortest})

    (line,) = said(app, time_limit=60)

    assert line.startswith("Scheduled calls of shop.equal can be skipped")
    assert f"its {option} ({shortest} s)" in line
    assert {interval.longest for interval in beat_intervals(app)} == {longest}


@pytest.mark.parametrize("when", [None, "60", object(), type("Own", (schedule,), {})(60)])
def test_a_schedule_without_a_known_interval_causes_no_warning(app, when):
    add(app, "shop.a", lock_duplicate_window="1d")
    app.conf.beat_schedule = {"a": {"task": "shop.a", "schedule": when}, "b": {}, "c": None}

    assert said(app, time_limit=60) == []
