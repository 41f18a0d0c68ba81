"""``lock_rate``: no period has more than so many starts of one lock, and the other calls wait."""

from __future__ import annotations

import time
from itertools import cycle, groupby

import pytest
from celery.exceptions import TaskRevokedError

from celery_singleton_lock.worker.waiting.overflow import LONGEST_LINE
from support.apps.worker_app import add, open_gate
from support.asking import command
from support.tasks import rate_tasks as tasks
from support.waiting import DEADLINE, wait_until
from support.worker.paced_runs import (
    PACED,
    SLOTS,
    assert_rate,
    assert_rate_of_bodies,
    drain,
    finish,
    ids,
    key_of,
    running,
    started,
)
from timeline import most_at_once


@pytest.fixture
def use_up(fleet, label):
    """Has both starts of a task with the rate 2/h."""

    def use_up(task):
        finish(label, fleet.send(task, label, count=2))

    return use_up


def used(fleet, task, label):
    """How many starts Redis has counted in the last period."""
    (limits,) = fleet.locks.limits([key_of(task, label)])
    return limits.rates[0].used


# --- how many start ---


@pytest.mark.by_version
@pytest.mark.nightly(part="order")
@pytest.mark.parametrize("pool", ["threads", "gevent"])
def test_the_rate_holds_on_other_pools(new_fleet, label, pool):
    fleet, since = new_fleet(**PACED, pool=pool), time.monotonic()
    fleet.start(2)

    finish(label, fleet.send(tasks.FIVE_A_SECOND["unlimited"], label, "retry", count=10))

    assert len(started(label)) == 20
    assert_rate(started(label), 5, 1.0)
    assert_rate_of_bodies(started(label), 5, 1.0, since)


@pytest.mark.quick
def test_tasks_with_one_lock_name_share_its_rate_and_their_runs_may_overlap(fleet, label):
    in_turn = cycle([tasks.brisk, tasks.brisk_too])
    results = [fleet.send(next(in_turn), label)[0] for _ in range(SLOTS)]

    wait_until(lambda: len(running(label)) == SLOTS, "all run at once")

    finish(label, results)
    assert_rate(started(label), 2, 0.2)


def test_requests_inside_tasks_count_and_go_ahead_of_the_calls_in_line(fleet, label):
    results = fleet.send(tasks.export, label, count=100)

    runs = sorted(result.get(timeout=DEADLINE) for result in results)

    starts = sorted(start for run in runs for start in run)
    assert len(set(starts)) == 500
    assert min(later - start for start, later in zip(starts, starts[10:], strict=False)) > 0.099
    assert runs[0][-1] < runs[50][0], "the first has not waited for all that were sent after it"


def test_a_limit_and_a_rate_are_both_enforced(fleet, history, label):
    task = tasks.FIVE_A_SECOND["three"]
    results = fleet.send(task, label, count=7)

    history.wait_for_starts(label, count=3)
    fleet.wait_until_parked(key_of(task, label), 4)

    finish(label, results)
    assert most_at_once(started(label)) == 3
    assert_rate(started(label), 5, 1.0)


# --- calls that wait ---


@pytest.mark.nightly(part="order")
def test_waiting_calls_start_in_order(fleet, label):
    key, results = key_of(tasks.spaced, label), []
    fleet.locks.pause(key, DEADLINE)
    for count in range(1, 9):
        results += fleet.send(tasks.spaced, label)
        fleet.wait_until_parked(key_of(tasks.spaced, label), count)

    fleet.locks.resume(key)
    finish(label, results)

    assert [run.task_id for run in started(label)] == ids(results)
    assert_rate(started(label), 1, 0.1)


def test_waiting_calls_fill_no_slot(fleet, use_up, label):
    use_up(tasks.hourly)
    waiting = fleet.send(tasks.hourly, label, count=9 * SLOTS)  # more than both workers prefetch

    assert fleet.send(add, 1, 2)[0].get(timeout=DEADLINE) == 3

    fleet.wait_until_parked(key_of(tasks.hourly, label), len(waiting))
    assert len(started(label)) == 2
    drain(fleet, tasks.hourly, label, waiting)


@pytest.mark.nightly(part="slow")
def test_a_backlog_keeps_to_the_rate_and_holds_up_no_other_task(fleet, history, label, given):
    key, count = key_of(tasks.bulk, label), given.behind_a_rate
    fleet.locks.set_limit(key, rate="1/h", seconds=10 * DEADLINE)  # so that no sender is too slow
    open_gate(label)
    sent = ids(fleet.send(tasks.bulk, label, count=count))
    assert fleet.send(add, 1, 2)[0].get(timeout=DEADLINE) == 3
    fleet.wait_until_parked(key_of(tasks.bulk, label), count - 1)

    fleet.locks.reset_limit(key)

    wait_until(lambda: not fleet.locks.status(key).waiting, "no call waits", 5 * DEADLINE)
    history.wait_for_ends(label, count=count)
    assert sorted(run.task_id for run in started(label)) == sorted(sent)
    assert_rate(started(label), 50, 0.25)


@pytest.mark.parametrize("ending", ["revoked", "expired"])
def test_a_waiting_call_that_is_dropped_uses_no_start(app, fleet, use_up, label, ending):
    use_up(tasks.hourly)
    (dropped,) = fleet.send(tasks.hourly, label, expires=1 if ending == "expired" else None)
    if ending == "revoked":
        fleet.wait_until_parked(key_of(tasks.hourly, label), 1)
    later = fleet.send(tasks.hourly, label)
    if ending == "revoked":
        for worker in fleet.workers:
            command(app, worker.hostname(), "revoke", task_id=dropped.id)
    else:
        time.sleep(1)

    fleet.locks.set_limit(key_of(tasks.hourly, label), rate="3/h", seconds=2 * DEADLINE)

    finish(label, later)
    with pytest.raises(TaskRevokedError):
        dropped.get(timeout=DEADLINE)
    assert len(started(label)) == used(fleet, tasks.hourly, label) == 3


# --- retries that keep their lock ---


@pytest.mark.parametrize("limit", tasks.KEEPING)
def test_a_retry_that_keeps_its_lock_needs_a_start_too(fleet, label, limit):
    finish(label, fleet.send(tasks.KEEPING[limit], label, "retry", count=4))

    runs = started(label)
    assert len(runs) == 8
    assert_rate(runs, 1, 0.2)
    if limit == 1:
        assert [len(list(streak)) for _, streak in groupby(run.task_id for run in runs)] == [2] * 4


def test_a_retry_keeps_its_lock_under_a_full_rate_beside_a_long_line(fleet, history, label):
    # Given a retry that the rate holds back, and more calls behind it than the workers park
    task = tasks.KEEPING[1]
    fleet.locks.set_limit(key_of(task, label), rate="1/h", seconds=2 * DEADLINE)
    (retried,) = fleet.send(task, label, "retry")
    history.wait_for_starts(label)
    waiting = fleet.send(task, label, count=3 * LONGEST_LINE)
    fleet.wait_until_parked(key_of(task, label), len(waiting))
    open_gate(label)
    fleet.wait_for_log(f"[{retried.id}] was requeued:")

    drain(fleet, task, label, [retried, *waiting])

    assert [run.task_id for run in started(label)[:2]] == [retried.id] * 2
    assert len(started(label)) == 2 + len(waiting)
