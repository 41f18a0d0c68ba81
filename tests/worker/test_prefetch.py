"""Waiting runs block no other message on RabbitMQ, whatever its version and kind of queue."""

from __future__ import annotations

import re

import pytest

import broker_tasks
from one_queue import KINDS, needs_quorum_queues
from timeline import overlaps
from waiting import DEADLINE, wait_until
from worker_app import open_gate

#: Each version of Celery is tested with another RabbitMQ.
pytestmark = [pytest.mark.table, pytest.mark.by_version]


@pytest.mark.parametrize("waiting", [10, 500], ids="{} wait".format)
@pytest.mark.parametrize("kind", [*KINDS, "temporary"])
def test_a_task_without_a_lock_ends_while_others_wait(new_queue, history, label, kind, waiting):
    # Given more runs that wait than messages may come to a worker
    queue = new_queue(kind)
    (worker,) = queue.start()
    holder = queue.send(broker_tasks.wait, label)
    history.wait_for_starts(label)
    others = queue.send(broker_tasks.wait, label, count=waiting)

    # When a message comes after them
    (plain,) = queue.send(broker_tasks.answer)

    # Then it does not wait for their lock; and each of them runs once
    assert plain.get(timeout=DEADLINE)
    assert not holder[0].ready()
    open_gate(label)
    for each in others:
        assert each.get(timeout=DEADLINE) == each.id
    runs = history.wait_for_ends(label, count=1 + waiting)
    assert sorted(run.task_id for run in runs) == sorted(each.id for each in holder + others)
    assert overlaps(runs) == 0
    wait_until(lambda: "Traceback" not in worker.logs(), "nothing went wrong")


@pytest.mark.parametrize("pool", ["threads", "gevent"])
def test_waiting_runs_block_no_other_message_whatever_the_pool(new_queue, history, label, pool):
    queue = new_queue("direct")
    queue.start(pool=pool)
    queue.send(broker_tasks.wait, label)
    history.wait_for_starts(label)
    others = queue.send(broker_tasks.wait, label, count=30)

    (plain,) = queue.send(broker_tasks.answer)

    assert plain.get(timeout=DEADLINE)
    open_gate(label)
    assert [each.get(timeout=DEADLINE) for each in others] == [each.id for each in others]


@pytest.mark.parametrize("kind", KINDS)
def test_who_waits_in_a_worker_that_is_killed_runs_elsewhere(new_queue, history, label, kind):
    queue = new_queue(kind)
    workers = queue.start(2)
    holder = queue.send(broker_tasks.wait_late, label)
    history.wait_for_starts(label)
    others = queue.send(broker_tasks.wait_late, label, count=50)
    logs = [worker.logs for worker in workers]
    wait_until(lambda: sum(log().count("] is waiting in line") for log in logs) >= 50, "all wait")

    workers[0].container.process.kill()
    open_gate(label)

    for each in holder + others:
        assert each.get(timeout=DEADLINE) == each.id
    runs = history.wait_for_ends(label, count=51)
    assert overlaps([run for run in runs if run.is_over]) == 0


@needs_quorum_queues
def test_workers_that_die_again_and_again_cost_no_run_that_waits(new_queue, history, label):
    # Given runs that wait in a queue which drops what comes back more than three times
    elsewhere, queue = new_queue("direct"), new_queue("limited")
    elsewhere.start()
    holder = elsewhere.send(broker_tasks.wait, label)
    history.wait_for_starts(label)
    (worker,) = queue.start()
    waiting = queue.send(broker_tasks.wait, label, count=20)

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
    for each in holder + waiting:
        assert each.get(timeout=DEADLINE) == each.id


@pytest.mark.parametrize("kind", KINDS)
def test_a_retry_that_keeps_its_lock_comes_before_all_who_wait(new_queue, history, label, kind):
    queue = new_queue(kind)
    queue.start()
    (retried,) = queue.send(broker_tasks.hold_on, label, True)
    history.wait_for_starts(label)
    others = queue.send(broker_tasks.hold_on, label, count=10)

    open_gate(label)

    for each in [retried, *others]:
        assert each.get(timeout=DEADLINE) == each.id
    runs = history.wait_for_ends(label, count=12)
    assert [run.task_id for run in runs[:2]] == [retried.id, retried.id]
