"""A run that cannot be requeued still gets its lock, and keeps no slot from others."""

from __future__ import annotations

from contextlib import contextmanager

import pytest

import broker_tasks
from one_queue import KINDS, OneQueue, needs_quorum_queues
from rabbitmq_server import GivenRabbitmq, RabbitmqServer
from rabbitmq_troubles import REFUSALS
from timeline import overlaps
from waiting import DEADLINE, wait_until
from worker_app import open_gate

pytestmark = pytest.mark.table


@pytest.fixture
def labels(new_label):
    return new_label(), new_label()


@pytest.fixture
def start_conflict(new_queue, history, labels):
    """Has a run ask for a lock that another worker has, in the one slot of its own worker.

    Returns its queue and its worker; that run, and one behind it that needs no lock. It asks for
    the lock when the gate of the second label is opened.
    """

    def start_conflict(kind="direct", task=broker_tasks.wait, new_queue=new_queue):
        elsewhere, queue = new_queue("direct"), new_queue(kind)
        elsewhere.start()
        elsewhere.send(task, labels[0])
        (worker,) = queue.start(concurrency=1)
        queue.send(task, labels[1])
        history.wait_for_starts(*labels, count=2)
        (waiter,), (plain,) = queue.send(task, labels[0]), queue.send(broker_tasks.answer)
        # More than the worker takes: a quorum queue is full only by those that nobody has
        queue.send(broker_tasks.arrive, count=20)
        wait_until(lambda: f"[{plain.id}] received" in worker.logs(), "all are in the worker")
        return queue, worker, waiter, plain

    return start_conflict


@pytest.fixture
def refused(start_conflict, troubled, labels):
    """A block in which a worker may not requeue a run: their queue, and these two."""

    @contextmanager
    def refused():
        queue, worker, waiter, plain = start_conflict()
        with troubled("its user may not write there"):
            open_gate(labels[1])
            plain.get(timeout=DEADLINE)
            yield queue, worker, waiter

    return refused


@pytest.mark.parametrize("task", [broker_tasks.wait, broker_tasks.wait_late], ids=["early", "late"])
@pytest.mark.parametrize("why", REFUSALS)
@pytest.mark.parametrize("kind", KINDS)
def test_a_run_that_its_queue_refuses_gets_its_lock(
    start_conflict, troubled, history, labels, kind, why, task
):
    _, worker, waiter, plain = start_conflict(kind, task)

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


@needs_quorum_queues
def test_a_run_whose_queue_has_lost_too_many_nodes_gets_its_lock(
    start_conflict, rabbitmq, app, launch_worker, labels
):
    if isinstance(rabbitmq, GivenRabbitmq):
        pytest.skip("stops a node of a cluster, but not one that was given")
    with RabbitmqServer() as node, RabbitmqServer(node) as other:
        _, _, waiter, plain = start_conflict(
            "quorum", new_queue=lambda kind: OneQueue(kind, node.url, app, launch_worker)
        )

        with other.down():
            open_gate(labels[1])

            assert plain.get(timeout=DEADLINE) == "done"
            open_gate(labels[0])
            assert waiter.get(timeout=DEADLINE) == waiter.id


def test_a_refused_run_outlives_the_connection(refused, rabbitmq, history, labels):
    with refused() as (_, worker, waiter):
        rabbitmq.close_connections()

        wait_until(lambda: worker.logs().count("Connected to amqp") >= 2, "it is connected again")
        open_gate(labels[0])
        assert waiter.get(timeout=DEADLINE) == waiter.id
    assert len(history.wait_for_ends(labels[0], count=2)) == 2


def test_a_refused_run_is_in_its_queue_again_when_its_worker_has_stopped(refused, labels):
    with refused() as (queue, worker, waiter):
        pass

    worker.container.kill("SIGTERM")
    wait_until(lambda: "Warm shutdown" in worker.logs(), "it stops")
    open_gate(labels[0])
    worker.container.wait_for_exit()

    assert not waiter.ready()
    queue.start()
    assert waiter.get(timeout=DEADLINE) == waiter.id


def test_a_refused_run_that_is_lost_with_its_worker_is_reported_to_its_caller(refused, labels):
    with refused() as (_, worker, waiter):
        worker.container.kill("SIGTERM")
        wait_until(lambda: f"[{waiter.id}] is lost" in worker.logs(), "it is logged")
        open_gate(labels[0])
        worker.container.wait_for_exit()

    assert waiter.get(timeout=DEADLINE, propagate=False)
    assert waiter.state == "FAILURE"
