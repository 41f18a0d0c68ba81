"""``lock_rate``: no period has more than so many starts of one lock, and the other calls wait.

Kills, deploys, RabbitMQ and a cluster are in ``test_rate_accidents.py``.
"""

from __future__ import annotations

import time
from itertools import groupby

import pytest
from celery.exceptions import TaskRevokedError

import rate_tasks as tasks
from asking import command
from celery_singleton_lock import DuplicateTaskError, LockHeldError
from celery_singleton_lock.worker.waiting.overflow import LONGEST_LINE
from paced_runs import (
    SLOTS,
    Team,
    assert_rate,
    assert_rate_of_bodies,
    finish,
    ids,
    key_of,
    running,
    started,
)
from timeline import most_at_once
from waiting import DEADLINE, wait_until
from worker_app import add, open_gate


@pytest.fixture
def use_up(team, label):
    """Has both starts of a task with the rate 2/h."""

    def use_up(task):
        finish(label, team.send(task, label, count=2))

    return use_up


def used(team, task, label):
    """How many starts Redis has counted in the last period."""
    (limits,) = team.locks.limits([key_of(task, label)])
    return limits.rates[0].used


# --- how many start ---


@pytest.mark.parametrize("pool", ["threads", "gevent"])
def test_the_rate_holds_on_other_pools(app, launch_worker, label, pool):
    team, since = Team(app, launch_worker, pool=pool), time.monotonic()
    team.start(2)

    finish(label, team.send(tasks.FIVE_A_SECOND["unlimited"], label, "retry", count=10))

    assert len(started(label)) == 20
    assert_rate(started(label), 5, 1.0)
    assert_rate_of_bodies(started(label), 5, 1.0, since)


def test_runs_start_while_earlier_ones_have_not_ended(team, label):
    results = team.send(tasks.brisk, label, count=SLOTS)

    wait_until(lambda: len(running(label)) == SLOTS, "all run at once")

    finish(label, results)
    assert_rate(started(label), 2, 0.2)


def test_the_limit_holds_beside_the_rate(team, history, label):
    task = tasks.FIVE_A_SECOND["three"]
    results = team.send(task, label, count=7)

    history.wait_for_starts(label, count=3)
    team.wait_until_parked(task, label, 4)

    finish(label, results)
    assert most_at_once(started(label)) == 3
    assert_rate(started(label), 5, 1.0)


def test_two_rates_both_hold(team, label):
    finish(label, team.send(tasks.two_rates, label, count=9))

    assert_rate(started(label), 2, 0.2)
    assert_rate(started(label), 4, 1.0)


def test_tasks_with_one_lock_name_share_the_rate(team, label):
    results = [team.send(task, label)[0] for task in [tasks.brisk, tasks.brisk_too] * 4]

    finish(label, results)

    assert_rate(started(label), 2, 0.2)


def test_each_lock_has_a_rate_of_its_own(team, use_up, new_label):
    use_up(tasks.fail)

    finish(other := new_label(), team.send(tasks.fail, other, count=2))


def test_a_manual_lock_counts_as_a_start(team, label):
    with tasks.fail.lock(label):
        finish(label, team.send(tasks.fail, label))

    with pytest.raises(LockHeldError):
        team.send(tasks.fail, label)[0].get(timeout=DEADLINE)
    assert tasks.fail.lock(label).acquire() is None


@pytest.mark.parametrize(
    ("policy", "error"), [("skip", DuplicateTaskError), ("fail", LockHeldError)]
)
def test_the_policy_applies_to_a_call_over_the_rate(team, use_up, label, policy, error):
    task = getattr(tasks, policy)
    use_up(task)

    for each in team.send(task, label, count=3):
        with pytest.raises(error, match=r"rate limit \(2 per 3600 s\)") as raised:
            each.get(timeout=DEADLINE)
        assert raised.type is error

    assert len(started(label)) == used(team, task, label) == 2


# --- calls that wait ---


def test_waiting_calls_start_in_order(team, label):
    key, results = key_of(tasks.spaced, label), []
    team.locks.pause(key, DEADLINE)
    for count in range(1, 9):
        results += team.send(tasks.spaced, label)
        team.wait_until_parked(tasks.spaced, label, count)

    team.locks.resume(key)
    finish(label, results)

    assert [run.task_id for run in started(label)] == ids(results)
    assert_rate(started(label), 1, 0.1)


def test_waiting_calls_fill_no_slot(team, use_up, label):
    use_up(tasks.hourly)
    waiting = team.send(tasks.hourly, label, count=9 * SLOTS)  # more than both workers prefetch

    assert team.send(add, 1, 2)[0].get(timeout=DEADLINE) == 3

    team.wait_until_parked(tasks.hourly, label, len(waiting))
    assert len(started(label)) == 2
    team.drain(tasks.hourly, label, waiting)


@pytest.mark.parametrize("count", [300, pytest.param(3000, marks=pytest.mark.matrix)])
def test_a_backlog_keeps_to_the_rate_and_holds_up_no_other_task(team, history, label, count):
    key = key_of(tasks.bulk, label)
    team.locks.set_limit(key, rate="1/h", seconds=10 * DEADLINE)  # so that no sender is too slow
    open_gate(label)
    sent = ids(team.send(tasks.bulk, label, count=count))
    assert team.send(add, 1, 2)[0].get(timeout=DEADLINE) == 3
    team.wait_until_parked(tasks.bulk, label, count - 1)

    team.locks.reset_limit(key)

    wait_until(lambda: not team.locks.status(key).waiting, "no call waits", 5 * DEADLINE)
    history.wait_for_ends(label, count=count)
    assert sorted(run.task_id for run in started(label)) == sorted(sent)
    assert_rate(started(label), 50, 0.25)


@pytest.mark.parametrize("ending", ["revoked", "expired"])
def test_a_waiting_call_that_is_dropped_uses_no_start(app, team, use_up, label, ending):
    use_up(tasks.hourly)
    (dropped,) = team.send(tasks.hourly, label, expires=1 if ending == "expired" else None)
    if ending == "revoked":
        team.wait_until_parked(tasks.hourly, label, 1)
    later = team.send(tasks.hourly, label)
    if ending == "revoked":
        for worker in team.workers:
            command(app, worker.hostname(), "revoke", task_id=dropped.id)
    else:
        time.sleep(1)

    team.locks.set_limit(key_of(tasks.hourly, label), rate="3/h", seconds=2 * DEADLINE)

    finish(label, later)
    with pytest.raises(TaskRevokedError):
        dropped.get(timeout=DEADLINE)
    assert len(started(label)) == used(team, tasks.hourly, label) == 3


# --- retries that keep their lock ---


@pytest.mark.parametrize("limit", tasks.KEEPING)
def test_a_retry_that_keeps_its_lock_needs_a_start_too(team, label, limit):
    finish(label, team.send(tasks.KEEPING[limit], label, "retry", count=4))

    runs = started(label)
    assert len(runs) == 8
    assert_rate(runs, 1, 0.2)
    if limit == 1:
        assert [len(list(each)) for _, each in groupby(run.task_id for run in runs)] == [2] * 4


def test_a_retry_keeps_its_lock_under_a_full_rate_beside_a_long_line(team, history, label):
    # Given a retry that the rate holds back, and more calls behind it than the workers park
    task = tasks.KEEPING[1]
    team.locks.set_limit(key_of(task, label), rate="1/h", seconds=2 * DEADLINE)
    (retried,) = team.send(task, label, "retry")
    history.wait_for_starts(label)
    waiting = team.send(task, label, count=3 * LONGEST_LINE)
    team.wait_until_parked(task, label, len(waiting))
    open_gate(label)
    team.wait_for_log(f"[{retried.id}] was requeued:")

    team.drain(task, label, [retried, *waiting])

    assert [run.task_id for run in started(label)[:2]] == [retried.id] * 2
    assert len(started(label)) == 2 + len(waiting)
