"""``Locks.set_limit``: an operator changes a limit or a rate, also for calls that wait already."""

from __future__ import annotations

import celery
import pytest

from celery_singleton_lock.worker.waiting.overflow import LONGEST_LINE
from support.apps.worker_app import open_gate
from support.tasks.rate_tasks import hourly, two_at_once
from support.waiting import DEADLINE, wait_until
from support.worker.paced_runs import (
    PACED,
    drain,
    finish,
    key_of,
    running,
    started,
    wait_until_dozing,
)
from timeline import most_at_once

#: Seconds of an override whose end no test sees.
LONG = 10 * DEADLINE

#: Two calls of each start. Then one task's limit holds the others back, and the other one's rate.
either_kind = pytest.mark.parametrize(
    ("task", "raised"),
    [(two_at_once, {"limit": 4}), (hourly, {"rate": "4/h"})],
    ids=["limit", "rate"],
)


@pytest.fixture
def fleet(fleet):
    yield fleet
    for task in (two_at_once, hourly):
        fleet.locks.reset_limit(task)


def line_up(fleet, task, label, waiting):
    """Send calls, and wait until two run and the others are parked."""
    results = fleet.send(task, label, count=2 + waiting)
    wait_until_so_many(fleet, task, label, 2, waiting)
    return results


def wait_until_so_many(fleet, task, label, holders, waiting):
    wait_until(lambda: len(running(label)) == holders, f"{holders} run")
    fleet.wait_until_parked(key_of(task, label), waiting)
    assert len(running(label)) == holders


@either_kind
def test_raising_a_limit_starts_calls_from_a_backlog(fleet, label, task, raised):
    results = line_up(fleet, task, label, waiting=3 * LONGEST_LINE)

    fleet.locks.set_limit(key_of(task, label), seconds=LONG, **raised)

    wait_until_so_many(fleet, task, label, 4, len(results) - 4)
    drain(fleet, task, label, results)
    assert len(started(label)) == len(results)


@either_kind
@pytest.mark.parametrize(
    "scope", [pytest.param("lock", marks=pytest.mark.nightly(part="slow")), "task"]
)
def test_raising_a_limit_starts_calls_that_have_waited_a_long_time(
    fleet, lock_server, label, task, raised, scope
):
    key, results = key_of(task, label), line_up(fleet, task, label, waiting=4)
    wait_until_dozing(lock_server, key)

    fleet.locks.set_limit(key if scope == "lock" else task, seconds=LONG, may_raise=True, **raised)

    wait_until_so_many(fleet, task, label, 4, 2)
    drain(fleet, task, label, results)


@pytest.mark.quick
def test_lowering_a_limit_stops_no_run_and_applies_to_later_ones(fleet, label):
    results = line_up(fleet, two_at_once, label, waiting=3)
    first, second = running(label)

    fleet.locks.set_limit(key_of(two_at_once, label), limit=1, seconds=LONG)

    assert len(fleet.locks.holders(key_of(two_at_once, label))) == 2
    open_gate(first.task_id)
    wait_until(lambda: len(fleet.locks.holders(key_of(two_at_once, label))) == 1, "one has left")
    finish(label, results)
    assert started(label)[1].task_id == second.task_id
    assert most_at_once(started(label)[1:]) == 1


@pytest.mark.nightly(part="slow")
@pytest.mark.skipif(celery.VERSION < (5, 7), reason="Celery may hang in a warm shutdown before 5.7")
def test_an_override_outlasts_a_pause_and_a_deploy_until_it_is_reset(new_fleet, label):
    # Given calls that a pause holds back, although an operator has raised their limit
    fleet, key = new_fleet(**PACED), key_of(two_at_once, label)
    (old,) = fleet.start()
    fleet.locks.pause(key, LONG)
    results = fleet.send(two_at_once, label, count=9)
    fleet.wait_until_parked(key_of(two_at_once, label), 9)
    fleet.locks.set_limit(key, limit=4, seconds=LONG)

    # When the worker is replaced and the pause ends, the higher limit applies
    fleet.stop(old)
    fleet.start()
    assert started(label) == []
    fleet.locks.resume(key)
    wait_until_so_many(fleet, two_at_once, label, 4, 5)

    # After a reset, the task's own limit does
    assert fleet.locks.reset_limit(key)
    open_gate(*(run.task_id for run in running(label)))
    wait_until(lambda: len(started(label)) >= 6, "the next ones have started")
    wait_until_so_many(fleet, two_at_once, label, 2, 3)
    finish(label, results)
    assert most_at_once(started(label)[4:]) == 2
