"""A run that cannot be requeued still gets its lock, and keeps no slot from others."""

from __future__ import annotations

from contextlib import contextmanager
from itertools import product

import pytest

from support.apps.worker_app import open_gate
from support.started.rabbitmq_server import GivenRabbitmq, RabbitmqServer
from support.started.rabbitmq_troubles import REFUSALS
from support.tasks.broker_tasks import tasks
from support.waiting import DEADLINE, wait_until
from support.worker.tiers import IN_CI, SLOW, row
from support.worker.worker_fleet import NO_REMOTE_CONTROL, needs_quorum_queues
from timeline import overlaps


@pytest.fixture
def labels(new_label):
    return new_label(), new_label()


@pytest.fixture
def start_conflict(new_fleet, history, labels):
    """Has a run ask for a lock that another worker has, in the one slot of its own worker.

    Returns its fleet and its worker; that run, and one behind it that needs no lock. It asks for
    the lock when the gate of the second label is opened.
    """

    def start_conflict(kind="direct", task=tasks.wait, **settings):
        settings |= {"include": ["support.tasks.broker_tasks"], **NO_REMOTE_CONTROL}
        elsewhere, fleet = new_fleet("direct", **settings), new_fleet(kind, **settings)
        elsewhere.start()
        elsewhere.send(task, labels[0])
        (worker,) = fleet.start(concurrency=1)
        fleet.send(task, labels[1])
        history.wait_for_starts(*labels, count=2)
        (waiter,), (plain,) = fleet.send(task, labels[0]), fleet.send(tasks.answer)
        # More than the worker takes: a quorum queue is full only by those that nobody has
        fleet.send(tasks.arrive, count=20)
        wait_until(lambda: f"[{plain.id}] received" in worker.logs(), "all are in the worker")
        return fleet, worker, waiter, plain

    return start_conflict


@pytest.fixture
def refused(start_conflict, troubled, labels):
    """A block in which a worker may not requeue a run: their fleet, and these two."""

    @contextmanager
    def refused():
        fleet, worker, waiter, plain = start_conflict()
        with troubled("its user may not write there"):
            open_gate(labels[1])
            plain.get(timeout=DEADLINE)
            yield fleet, worker, waiter

    return refused


@pytest.mark.parametrize(
    ("kind", "why", "task"),
    [
        row(IN_CI if case == ("quorum", "the queue is full", "wait") else SLOW, *case)
        for case in product(["direct", "quorum"], REFUSALS, ["wait", "wait_late"])
    ],
)
def test_a_run_that_its_queue_refuses_to_take_back_still_gets_its_lock(
    start_conflict, troubled, history, labels, kind, why, task
):
    _, worker, waiter, plain = start_conflict(kind, getattr(tasks, task))

    with troubled(why):
        open_gate(labels[1])

        # Then its slot is free for others, and it runs as soon as the lock is
        assert plain.get(timeout=DEADLINE) == "done"
        assert "Could not requeue a task" in worker.logs()
        assert not waiter.ready()
        open_gate(labels[0])
        assert waiter.get(timeout=DEADLINE) == waiter.id

    runs = history.wait_for_ends(labels[0], count=2)
    assert runs[1].task_id == waiter.id
    assert overlaps(runs) == 0


@pytest.mark.nightly(part="failovers")
@needs_quorum_queues
def test_a_run_whose_queue_has_lost_too_many_nodes_gets_its_lock(start_conflict, rabbitmq, labels):
    if isinstance(rabbitmq, GivenRabbitmq):
        pytest.skip("stops a node of a cluster, but not one that was given")
    with RabbitmqServer() as node, RabbitmqServer(node) as other:
        _, _, waiter, plain = start_conflict("quorum", broker_url=node.url)

        with other.down():
            open_gate(labels[1])

            assert plain.get(timeout=DEADLINE) == "done"
            open_gate(labels[0])
            assert waiter.get(timeout=DEADLINE) == waiter.id


@SLOW
def test_a_run_that_could_not_be_requeued_survives_a_lost_connection(
    refused, rabbitmq, history, labels
):
    with refused() as (_, worker, waiter):
        rabbitmq.close_connections()

        wait_until(lambda: worker.logs().count("Connected to amqp") >= 2, "it is connected again")
        open_gate(labels[0])
        assert waiter.get(timeout=DEADLINE) == waiter.id
    assert len(history.wait_for_ends(labels[0], count=2)) == 2


@SLOW
def test_a_run_that_could_not_be_requeued_is_requeued_when_its_worker_stops(refused, labels):
    with refused() as (fleet, worker, waiter):
        pass

    worker.container.kill("SIGTERM")
    wait_until(lambda: "Warm shutdown" in worker.logs(), "it stops")
    open_gate(labels[0])
    worker.container.wait_for_exit()

    assert not waiter.ready()
    fleet.start()
    assert waiter.get(timeout=DEADLINE) == waiter.id


@SLOW
def test_a_run_that_still_cannot_be_requeued_at_shutdown_fails_for_its_caller(refused, labels):
    with refused() as (_, worker, waiter):
        worker.container.kill("SIGTERM")
        wait_until(lambda: f"[{waiter.id}] is lost" in worker.logs(), "it is logged")
        open_gate(labels[0])
        worker.container.wait_for_exit()

    assert waiter.get(timeout=DEADLINE, propagate=False)
    assert waiter.state == "FAILURE"
