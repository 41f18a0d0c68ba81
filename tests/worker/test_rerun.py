"""However many updates come during a run, one run follows it, with the newest."""

from __future__ import annotations

import os
import signal
import time

import pytest
from celery import chain, states
from celery.exceptions import TaskRevokedError

from celery_singleton_lock import DuplicateTaskError
from celery_singleton_lock.messages.headers import GENERATION
from support.apps.worker_app import collect, open_gate
from support.tasks.rerun_tasks import effect_of, update, update_too, update_with_retry
from support.waiting import DEADLINE, wait_until
from support.worker.tiers import ORDER, QUICK, on_pools


@pytest.fixture
def publish(worker, label):
    def publish(number, task=update, **options):
        return task.apply_async((label, number), queue=worker.worker_queue, **options)

    return publish


@pytest.fixture
def first(publish, history, label):
    """An update whose run goes on until its gate is opened."""
    result = publish(1)
    history.wait_for_starts(label)
    return result


def wait_for_requeue(worker, result):
    wait_until(lambda: f"[{result.id}] was requeued:" in worker.logs(), "it was requeued")


@on_pools("threads", "gevent", prefork=QUICK)
def test_one_run_follows_with_the_newest_arguments(worker, publish, first, history, label):
    others = [publish(number) for number in range(2, 22)]
    *older, newest = others
    wait_for_requeue(worker, newest)

    open_gate(label)

    assert first.get(timeout=DEADLINE) == 1
    assert newest.get(timeout=DEADLINE) == 21
    assert effect_of(label) == 21
    runs = history.runs(label)
    assert [runs[0].task_id, runs[-1].task_id] == [first.id, newest.id]
    assert len(runs) == 2
    for result in older:
        with pytest.raises(DuplicateTaskError):
            result.get(timeout=DEADLINE)
    assert {result.state for result in older} == {states.REVOKED}


def test_an_older_call_that_arrives_late_does_not_undo_the_newer_one(publish, history, label):
    open_gate(label)
    newer = publish(2)
    assert newer.get(timeout=DEADLINE) == 2
    an_hour_ago = (time.time_ns() - 3600 * 10**9) // 1000

    late = publish(1, headers={GENERATION: an_hour_ago})

    with pytest.raises(DuplicateTaskError, match="since been acquired by the newer") as caught:
        late.get(timeout=DEADLINE)
    assert caught.value.holder.task_id == newer.id
    assert effect_of(label) == 2
    assert len(history.runs(label)) == 1


def test_an_update_is_not_skipped_for_a_newer_one_that_expires(worker, publish, first, label):
    older = publish(2)
    wait_for_requeue(worker, older)
    newer = publish(3, expires=2.0)
    with pytest.raises(TaskRevokedError, match="expired"):
        newer.get(timeout=DEADLINE)
    assert not older.ready()

    open_gate(label)

    assert older.get(timeout=DEADLINE) == 2
    assert effect_of(label) == 2


def test_a_newer_update_that_does_not_reach_its_expiry_runs_last(worker, publish, first, label):
    older, newer = publish(2), publish(3, expires=600)
    for result in (older, newer):
        wait_for_requeue(worker, result)

    open_gate(label)

    assert newer.get(timeout=DEADLINE) == 3
    wait_until(older.ready, "it has run before, or is left out now")
    assert effect_of(label) == 3


def test_calls_sent_with_send_task_are_ordered_by_arrival(app, worker, first, history, label):
    send = {"queue": worker.worker_queue}
    older = app.send_task(update.name, (label, 2), **send)
    wait_for_requeue(worker, older)
    newer = app.send_task(update.name, (label, 3), **send)
    wait_for_requeue(worker, newer)
    open_gate(label)

    assert newer.get(timeout=DEADLINE) == 3
    with pytest.raises(DuplicateTaskError):
        older.get(timeout=DEADLINE)
    assert effect_of(label) == 3


def test_a_retry_does_not_undo_a_newer_update(worker, publish, history, label):
    retried = publish(1, update_with_retry)
    history.wait_for_starts(label)
    newer = publish(2, update_with_retry)
    wait_for_requeue(worker, newer)
    open_gate(label)

    assert newer.get(timeout=DEADLINE) == 2
    with pytest.raises(DuplicateTaskError):
        retried.get(timeout=DEADLINE)
    assert effect_of(label) == 2


def test_a_retry_runs_if_there_is_no_newer_call(publish, label):
    open_gate(label)

    assert publish(1, update_with_retry).get(timeout=DEADLINE) == 1


@pytest.mark.parametrize(
    "arrange",
    [pytest.param(sorted, id="all run"), pytest.param(list, id="in order", marks=ORDER)],
)
def test_the_newest_call_of_each_task_that_shares_a_lock_runs(
    worker, publish, first, history, label, arrange
):
    theirs = [publish(number, update_too) for number in (2, 3)]
    wait_for_requeue(worker, theirs[1])
    ours = publish(4)
    wait_for_requeue(worker, ours)

    open_gate(label)

    assert theirs[1].get(timeout=DEADLINE) == 3
    assert ours.get(timeout=DEADLINE) == 4
    with pytest.raises(DuplicateTaskError):
        theirs[0].get(timeout=DEADLINE)
    assert arrange(run.task_id for run in history.runs(label)) == arrange(
        [first.id, theirs[1].id, ours.id]
    )


def test_steps_after_a_superseded_call_get_an_outcome(worker, publish, first, label):
    queue = worker.worker_queue
    left_out = chain(update.si(label, 2).set(queue=queue), collect.si([]).set(queue=queue))()
    newer = publish(3)

    with pytest.raises(DuplicateTaskError):
        left_out.get(timeout=DEADLINE)
    open_gate(label)
    assert newer.get(timeout=DEADLINE) == 3


@pytest.mark.parametrize("whom", ["the run", "the newest"])
def test_the_newest_call_still_runs_last_if_a_process_is_killed(
    worker, publish, first, history, label, whom
):
    newest = publish(2)
    wait_for_requeue(worker, newest)
    (run,) = history.runs(label)
    os.kill(run.pid, signal.SIGKILL)
    if whom == "the newest":
        (_, run) = history.wait_for_starts(label, count=2)
        os.kill(run.pid, signal.SIGKILL)

    open_gate(label)

    assert newest.get(timeout=DEADLINE) == 2
    wait_until(lambda: first.ready(), "the first is done with")
    assert effect_of(label) == 2


@ORDER
def test_a_revoked_follow_up_does_not_keep_the_lock(worker, publish, first, held_locks, label):
    follow_up = publish(2)
    wait_for_requeue(worker, follow_up)

    follow_up.revoke()
    open_gate(label)

    first.get(timeout=DEADLINE)
    wait_until(lambda: not held_locks(), "the lock is free", timeout=8)
