"""What becomes of a run that finds its lock held, and what its callers and monitors see (R6)."""

from __future__ import annotations

import pytest
from celery import states
from celery.exceptions import TaskRevokedError

from celery_singleton_lock import DuplicateTaskError, LockHeldError
from support.apps.worker_app import (
    hold,
    note_error,
    open_gate,
    run_later,
    run_or_fail,
    run_or_fail_if_urgent,
)
from support.waiting import DEADLINE, wait_until
from support.worker.tiers import QUICK
from timeline import overlaps


@pytest.fixture
def holder(worker, history, label):
    """The result of a run that holds the lock of ``label`` until its gate is opened."""
    result = hold.apply_async((label,), queue=worker.worker_queue)
    history.wait_for_starts(label)
    return result


def wait_for_requeue(worker, result):
    wait_until(lambda: f"[{result.id}] is waiting in line" in worker.logs(), "the run was requeued")


@QUICK
def test_the_caller_of_a_skipped_run_learns_who_holds_the_lock(app, worker, holder, label):
    skipped = app.send_task(hold.name, (label,), queue=worker.worker_queue)

    with pytest.raises(DuplicateTaskError) as caught:
        skipped.get(timeout=DEADLINE)

    assert skipped.state == states.REVOKED
    assert isinstance(caught.value, LockHeldError)
    assert isinstance(caught.value, TaskRevokedError)
    assert caught.value.holder.task_id == holder.id
    assert caught.value.holder.worker == worker.hostname()
    assert holder.id in str(caught.value)


@QUICK
def test_a_run_that_fails_on_conflict_raises_lock_held_error_and_its_errback_runs(
    worker, history, holder, label, new_label
):
    noted = new_label()

    failed = run_or_fail.apply_async(
        (label,), queue=worker.worker_queue, link_error=note_error.s(noted)
    )
    with pytest.raises(LockHeldError) as caught:
        failed.get(timeout=DEADLINE)

    assert failed.state == states.FAILURE
    assert not isinstance(caught.value, DuplicateTaskError)
    assert caught.value.holder.task_id == holder.id
    (errback,) = history.wait_for_ends(noted)
    assert errback.task_id == failed.id


@QUICK
def test_every_requeued_run_runs_once_with_its_own_id_and_all_its_retries(
    worker, history, holder, label
):
    # Given ten runs that all found the lock held
    contenders = [
        run_later.apply_async((label, number), queue=worker.worker_queue) for number in range(10)
    ]
    for result in contenders:
        wait_for_requeue(worker, result)

    # When the lock becomes free
    open_gate(label)

    # Then each runs once
    assert [result.get(timeout=DEADLINE) for result in contenders] == list(range(10))
    runs = history.wait_for_ends(label, count=11)
    assert sorted(run.task_id for run in runs[1:]) == sorted(result.id for result in contenders)
    assert overlaps(runs) == 0
    assert {run.retries for run in runs} == {0}


def test_a_run_that_expires_while_it_waits_ends_as_revoked(worker, history, holder, label):
    waiting = run_later.apply_async((label,), queue=worker.worker_queue, expires=2)

    with pytest.raises(TaskRevokedError, match="expired") as caught:
        waiting.get(timeout=DEADLINE)

    assert waiting.state == states.REVOKED
    assert not isinstance(caught.value, LockHeldError)
    assert [run.task_id for run in history.runs(label)] == [holder.id]


def test_a_callable_decides_for_each_call(worker, history, holder, label):
    urgent = run_or_fail_if_urgent.apply_async((label, True), queue=worker.worker_queue)
    patient = run_or_fail_if_urgent.apply_async((label, False), queue=worker.worker_queue)

    with pytest.raises(LockHeldError):
        urgent.get(timeout=DEADLINE)
    with pytest.raises(DuplicateTaskError):
        patient.get(timeout=DEADLINE)
    assert (urgent.state, patient.state) == (states.FAILURE, states.REVOKED)
    assert [run.task_id for run in history.runs(label)] == [holder.id]
