"""Waiting runs block no other message on RabbitMQ, whatever its version and kind of queue."""

from __future__ import annotations

import re

import pytest

from support.apps.worker_app import open_gate
from support.tasks.broker_tasks import tasks
from support.waiting import DEADLINE, wait_until
from support.worker.tiers import IN_CI, SLOW, for_each, row
from support.worker.worker_fleet import NO_REMOTE_CONTROL, needs_quorum_queues
from timeline import overlaps

#: Each version of Celery is tested with another RabbitMQ.
pytestmark = pytest.mark.by_version

SETTINGS = {"include": ["support.tasks.broker_tasks"], **NO_REMOTE_CONTROL}


@pytest.mark.parametrize(
    ("kind", "waiting"),
    [
        *(row(IN_CI, kind, 10) for kind in ("direct", "quorum")),
        row(SLOW, "temporary", 10),
        *(row(SLOW, kind, 500) for kind in ("direct", "quorum", "temporary")),
    ],
)
def test_a_task_without_a_lock_ends_while_others_wait(new_fleet, history, label, kind, waiting):
    # Given more runs that wait than messages may come to a worker
    fleet = new_fleet(kind, **SETTINGS)
    (worker,) = fleet.start()
    holder = fleet.send(tasks.wait, label)
    history.wait_for_starts(label)
    others = fleet.send(tasks.wait, label, count=waiting)

    # When a message comes after them
    (plain,) = fleet.send(tasks.answer)

    # Then it does not wait for their lock; and each of them runs once
    assert plain.get(timeout=DEADLINE)
    assert not holder[0].ready()
    open_gate(label)
    for result in others:
        assert result.get(timeout=DEADLINE) == result.id
    runs = history.wait_for_ends(label, count=1 + waiting)
    assert sorted(run.task_id for run in runs) == sorted(result.id for result in holder + others)
    assert overlaps(runs) == 0
    assert "Traceback" not in worker.logs()


@SLOW
@pytest.mark.parametrize("pool", ["threads", "gevent"])
def test_waiting_runs_block_no_other_message_whatever_the_pool(new_fleet, history, label, pool):
    fleet = new_fleet("direct", **SETTINGS)
    fleet.start(pool=pool)
    fleet.send(tasks.wait, label)
    history.wait_for_starts(label)
    others = fleet.send(tasks.wait, label, count=30)

    (plain,) = fleet.send(tasks.answer)

    assert plain.get(timeout=DEADLINE)
    open_gate(label)
    assert [result.get(timeout=DEADLINE) for result in others] == [result.id for result in others]


@for_each("kind", direct=SLOW, quorum=SLOW)
def test_runs_waiting_in_a_killed_worker_run_elsewhere(new_fleet, history, label, kind):
    fleet = new_fleet(kind, **SETTINGS)
    workers = fleet.start(2)
    holder = fleet.send(tasks.wait_late, label)
    history.wait_for_starts(label)
    others = fleet.send(tasks.wait_late, label, count=50)
    fleet.wait_for_log("] is waiting in line", count=50)

    workers[0].container.process.kill()
    open_gate(label)

    for result in holder + others:
        assert result.get(timeout=DEADLINE) == result.id
    runs = history.wait_for_ends(label, count=51)
    assert overlaps([run for run in runs if run.is_over]) == 0


@SLOW
@needs_quorum_queues
def test_repeated_worker_crashes_lose_no_waiting_run(new_fleet, history, label):
    # Given runs that wait in a queue which drops what comes back more than three times
    elsewhere, fleet = new_fleet("direct", **SETTINGS), new_fleet("limited", **SETTINGS)
    elsewhere.start()
    holder = elsewhere.send(tasks.wait, label)
    history.wait_for_starts(label)
    (worker,) = fleet.start()
    waiting = fleet.send(tasks.wait, label, count=20)

    # When their worker dies five times, with all that it has parked
    known = 0

    def parked():
        return set(re.findall(r"\[([-\w]+)\] is waiting in line", worker.logs()[known:]))

    for _ in range(5):
        wait_until(lambda: len(parked()) == 20, "all are parked")
        worker.container.kill()
        known = len(worker.logs())
        worker.container.start()
        worker.ready()
    open_gate(label)

    # Then each runs
    for result in holder + waiting:
        assert result.get(timeout=DEADLINE) == result.id


@for_each("kind", direct=SLOW, quorum=SLOW)
def test_a_retry_that_keeps_its_lock_runs_before_all_waiters(new_fleet, history, label, kind):
    fleet = new_fleet(kind, **SETTINGS)
    fleet.start()
    (retried,) = fleet.send(tasks.hold_on, label, True)
    history.wait_for_starts(label)
    others = fleet.send(tasks.hold_on, label, count=10)

    open_gate(label)

    for result in [retried, *others]:
        assert result.get(timeout=DEADLINE) == result.id
    runs = history.wait_for_ends(label, count=12)
    assert [run.task_id for run in runs[:2]] == [retried.id, retried.id]
