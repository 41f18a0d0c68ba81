"""A callable as ``lock_limit`` or ``lock_rate``: who calls it, and that its answer holds."""

from __future__ import annotations

import os
import signal

import pytest
from billiard.exceptions import WorkerLostError
from celery import chain

from support.apps.worker_app import add, open_gate
from support.tasks.plan_tasks import asked_by, export, export_with_short_ttl, paced, set_plan
from support.waiting import DEADLINE, wait_until
from support.worker.paced_runs import PACED, assert_rate, finish, ids, key_of, running, started
from timeline import most_at_once

#: A caller that only knows the name of a task can't call its callable.
WAYS = ["apply_async", "send_task"]


@pytest.fixture
def fill(fleet, history):
    """Sends calls of ``export``, and waits until so many run and the others are parked."""

    def fill(label, seats, waiting, task=export):
        results = fleet.send(task, label, count=seats + waiting)
        history.wait_for_starts(label, count=seats)
        fleet.wait_until_parked(key_of(export, label), waiting)
        assert len(running(label)) == seats
        return results

    return fill


def main_pids(fleet):
    return {worker.container.process.pid for worker in fleet.workers}


def limits_of_seats(fleet, label):
    return [seat.limit for seat in fleet.locks.seats([key_of(export, label)])[0]]


# --- the caller asks ---


@pytest.mark.quick
def test_each_tenant_has_the_limit_of_its_plan(fill, new_label):
    plans, results = {new_label(): 1, new_label(): 3}, {}
    for label, limit in plans.items():
        set_plan(label, limit)
        results[label] = fill(label, seats=limit, waiting=3)

    for label, limit in plans.items():
        finish(label, results[label])
        assert most_at_once(started(label)) == limit
        assert asked_by(label) == [os.getpid()] * (limit + 3)


@pytest.mark.parametrize("task", [paced, paced.name], ids=WAYS)
def test_each_tenant_has_the_rate_of_its_plan(fleet, label, new_label, task):
    set_plan(label, "2/0.3s")
    set_plan(unlimited := new_label(), ())

    results = fleet.send(task, label, count=8)
    finish(unlimited, fleet.send(task, unlimited, count=8))
    finish(label, results)

    assert_rate(started(label), 2, 0.3)
    assert len(asked_by(label)) == 8


def test_the_smallest_limit_applies_when_calls_of_one_lock_have_different_limits(
    fleet, history, label
):
    set_plan(label, 2)
    (old,) = fleet.send(export, label)
    history.wait_for_starts(label)
    set_plan(label, 4)
    new = fleet.send(export, label, count=6)
    history.wait_for_starts(label, count=2)
    fleet.wait_until_parked(key_of(export, label), 5)
    assert len(started(label)) == 2

    open_gate(old.id)

    wait_until(lambda: len(running(label)) == 4, "the higher limit applies")
    finish(label, [old, *new])
    assert most_at_once(started(label)) == 4


def test_an_error_of_the_callable_reaches_the_caller_and_nothing_is_sent(fleet, label):
    with pytest.raises(LookupError, match="has no plan"):
        fleet.send(export, label)

    set_plan(label, 1)
    finish(label, results := fleet.send(export, label))
    assert [run.task_id for run in started(label)] == ids(results)


@pytest.mark.parametrize("task", [export, export.name], ids=WAYS)
def test_a_retry_evaluates_the_limit_callable_again(fleet, history, label, task):
    set_plan(label, 2)
    (retried,) = fleet.send(task, label, True)
    (first,) = history.wait_for_starts(label)
    assert limits_of_seats(fleet, label) == [2]
    set_plan(label, 5)

    open_gate(f"{retried.id}:0")

    history.wait_for_starts(label, count=2)
    assert limits_of_seats(fleet, label) == [5]
    assert asked_by(label)[1:] == [first.pid]
    finish(label, [retried])


def test_an_operator_can_raise_a_limit_of_one(fleet, fill, label):
    set_plan(label, 1)
    results = fill(label, seats=1, waiting=4)

    fleet.locks.set_limit(key_of(export, label), limit=3, seconds=2 * DEADLINE)

    wait_until(lambda: len(running(label)) == 3, "two more have started")
    finish(label, results)
    assert most_at_once(started(label)) == 3


# --- after send_task, the run asks in its slot ---


def test_after_send_task_each_run_calls_the_limit_callable_once_in_its_pool_process(
    fleet, fill, label
):
    set_plan(label, 2)

    finish(label, fill(label, seats=2, waiting=10, task=export.name))

    assert most_at_once(started(label)) == 2
    assert len(asked_by(label)) == len(started(label)) == 12
    assert not {os.getpid(), *main_pids(fleet)} & {*asked_by(label)}


@pytest.mark.by_version
@pytest.mark.nightly(part="slow")
@pytest.mark.parametrize("pool", ["threads", "gevent"])
def test_the_limit_holds_after_send_task_on_other_pools(new_fleet, history, label, pool):
    fleet = new_fleet(**PACED, pool=pool)
    fleet.start()
    set_plan(label, 2)
    results = fleet.send(export.name, label, count=8)
    history.wait_for_starts(label, count=2)
    fleet.wait_until_parked(key_of(export, label), 6)

    finish(label, results)

    assert most_at_once(started(label)) == 2
    assert len(asked_by(label)) == 8


def test_the_seat_of_a_killed_child_is_freed_before_it_expires(fleet, history, label):
    set_plan(label, 1)
    (killed,) = fleet.send(export.name, label)
    (run,) = history.wait_for_starts(label)
    waiting = fleet.send(export.name, label)
    fleet.wait_until_parked(key_of(export, label), 1)

    os.kill(run.pid, signal.SIGKILL)

    finish(label, waiting)
    with pytest.raises(WorkerLostError):
        killed.get(timeout=DEADLINE)


def test_the_main_process_does_not_call_the_limit_callable_for_an_errback(
    fleet, history, label, new_label
):
    set_plan(label, 1)
    set_plan(other := new_label(), 1)
    fleet.send(export, label, link_error=export.si(other).set(queue=fleet.queue))

    os.kill(history.wait_for_starts(label)[0].pid, signal.SIGKILL)

    assert history.wait_for_starts(other)[0].pid in asked_by(other)
    assert not main_pids(fleet) & {*asked_by(other)}


@pytest.mark.nightly(part="slow")
def test_the_main_process_renews_the_seat_of_a_stopped_child(fleet, history, label):
    set_plan(label, 2)
    results = fleet.send(export_with_short_ttl.name, label)
    (run,) = history.wait_for_starts(label)
    key, seen = key_of(export_with_short_ttl, label), []

    def is_renewed():
        (holder,) = fleet.locks.holders(key)
        seen.append(holder.ttl_left)
        return holder.ttl_left > min(seen) + 1

    os.kill(run.pid, signal.SIGSTOP)
    try:
        wait_until(is_renewed, "the seat is renewed")
    finally:
        os.kill(run.pid, signal.SIGCONT)

    finish(label, results)


@pytest.mark.by_version
@pytest.mark.parametrize("before", [0, 1], ids=["first step", "later step"])
def test_the_caller_of_a_chain_gets_the_error_of_the_callable(fleet, stranger, label, before):
    names = [*[(add.name, (1, 2))] * before, (export.name, (label,)), (add.name, (1, 2))]
    steps = [stranger.signature(*call, immutable=True, queue=fleet.queue) for call in names]

    last = chain(*steps, app=stranger).delay()

    with pytest.raises(LookupError, match="has no plan"):
        stranger.AsyncResult(last.id).get(timeout=DEADLINE)  # it does not look at earlier steps
    assert started(label) == []
    assert not {os.getpid(), *main_pids(fleet)} & {*asked_by(label)}
