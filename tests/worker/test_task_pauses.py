"""The pause of a whole task, on a real worker."""

from __future__ import annotations

import pytest

from celery_singleton_lock import locks
from support.apps.worker_app import open_gate, run_or_fail
from support.tasks.paused_tasks import BY_POLICY, LOCK_NAME, one_of_three, pause_and_retry, reserved
from support.waiting import DEADLINE, wait_until
from support.worker.tiers import QUICK


@pytest.fixture
def all_locks(app, new_label):
    """Ends the pause before ``new_label`` waits for all locks to go."""
    yield locks(app)
    locks(app).resume(LOCK_NAME)


@QUICK
def test_a_call_of_a_paused_task_waits_and_runs_when_it_is_resumed(
    app, worker, new_log, history, label
):
    log = new_log(worker)
    locks(app).pause(run_or_fail, 600, "deploy")
    try:
        result = run_or_fail.apply_async((label,), queue=worker.worker_queue)
        wait_until(lambda: "for all of" in log(), "it finds the pause")
        assert history.runs(label) == []
    finally:
        assert locks(app).resume(run_or_fail)

    assert result.get(timeout=DEADLINE) == label


def test_a_paused_task_waits_through_a_restart_and_then_all_runs_start(
    all_locks, start_worker, new_label
):
    def call(task):
        label = new_label()
        open_gate(label)
        results[label] = task.apply_async((label,), queue=worker.worker_queue)
        its_id = results[label].id
        wait_until(
            lambda: any(
                its_id in line and "for all of" in line for line in worker.logs().split("\n")
            ),
            f"{task.name} meets the pause",
        )

    # Given a pause that a retry and a reserved run have run into
    worker, results = start_worker(include=["support.tasks.paused_tasks"]), {}
    call(pause_and_retry)
    call(reserved)

    # When the worker restarts, and calls with new arguments come
    worker.container.restart()
    worker.ready()
    for task in (reserved, one_of_three, *BY_POLICY.values()):
        call(task)

    # Then all run, but only after the pause
    assert not any(result.ready() for result in results.values())
    assert all_locks.resume(reserved)
    assert [result.get(timeout=DEADLINE) for result in results.values()] == list(results)
