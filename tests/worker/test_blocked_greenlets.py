"""A gevent or eventlet worker keeps all its locks while one of its tasks does not yield."""

from __future__ import annotations

import time

import pytest

from support.apps.worker_app import open_gate
from support.patience import patient
from support.waiting import SHORT_TTL, wait_until
from support.worker.flows import FLOWS, holders, outcome, tasks_of
from support.worker.tiers import IN_CI, SLOW, for_each


@pytest.mark.by_version
@for_each("pool", gevent=IN_CI, eventlet=SLOW)
def test_a_blocked_worker_renews_its_locks_and_restores_lost_ones(
    new_fleet, private_server, history, new_label, tmp_path, pool
):
    def task_ids():
        found = flows.block.holder(blocker, ""), flows.brief.holder(neighbour)
        return [holder and holder.task_id for holder in found]

    fleet = new_fleet(singleton_store_url=patient(private_server.url()), **FLOWS)
    flows = tasks_of(fleet)
    fleet.start(pool=pool, concurrency=4)
    blocker, neighbour, step = (new_label() for _ in range(3))

    # Given a task, a step of a workflow, and a task that blocks both
    other = flows.brief.delay(neighbour, neighbour)
    workflow = flows.impatient.delay(step, flows.plain.si(step, step))
    history.wait_for_starts(neighbour, step, count=2)
    blocking = flows.block.delay(blocker, str(tmp_path / "gate"))
    history.wait_for_starts(blocker)

    try:
        time.sleep(1.2 * SHORT_TTL)
        assert task_ids() == [blocking.id, other.id]
        assert holders(fleet, step) == [workflow.id]

        private_server.client().flushall()
        wait_until(lambda: task_ids() == [blocking.id, other.id], "it has restored them")
    finally:
        (tmp_path / "gate").touch()
        open_gate(neighbour, step)

    assert list(map(outcome, (blocking, other, workflow))) == [True, neighbour, step]
    assert "lost its lease" not in fleet.logs()
