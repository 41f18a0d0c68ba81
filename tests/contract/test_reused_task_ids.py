"""A new call with the task id of an earlier run is no retry of that run."""

from __future__ import annotations

import pytest

from support.contract.both_stores import clock, store_and_clock
from support.contract.both_stores import store_by_stopped_clock as store
from support.unit.one_worker import RUNS, OneWorker

__all__ = ["clock", "store", "store_and_clock"]


@pytest.mark.parametrize("limit", [1, 2])
@pytest.mark.parametrize("redelivered", [False, True])
def test_each_period_has_as_many_starts_as_the_limit_allows(store, clock, limit, redelivered):
    worker = OneWorker(store, "wait", lock_limit=limit, lock_min_hold_from_start=5)
    for number in range(6):
        worker.receives("sync", number, delivery_info={"redelivered": redelivered})
        worker.app.backend.forget("sync")  # or a redelivered call would be taken for a copy

    for periods in (1, 2, 3):
        assert len(worker.ran) == periods * limit
        clock.advance(5.1)
        worker.task.backend.forget("sync")
        for request in worker.requeued:
            request.update(delivery_info={}, headers={})
        worker.drains()


def test_the_conflict_policy_applies_to_a_reused_task_id(store):
    worker = OneWorker(store, "skip", lock_min_hold_from_start=5)

    assert "waits" not in [worker.receives("sync", number) for number in range(3)]
    assert len(worker.ran) == 1


def test_an_eager_call_with_a_reused_task_id_is_not_a_retry(store):
    worker = OneWorker(store, "skip", lock_min_hold_from_start=5)

    assert [worker.task.apply((n,), task_id="sync").state for n in range(2)] == [RUNS, "REVOKED"]


@pytest.mark.parametrize("limit", [1, 2])
@pytest.mark.parametrize("sent", [{"retries": 1}, {"replaced_task_nesting": 1}])
def test_a_retry_and_a_replacement_continue_their_run(store, limit, sent):
    worker = OneWorker(store, "wait", lock_limit=limit, lock_min_hold_from_start=5)
    worker.receives("sync")

    assert [worker.receives("sync", **sent) for _ in range(3)] == [RUNS] * 3
