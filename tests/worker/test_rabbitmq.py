"""The promises over RabbitMQ, which redelivers at once; locks and results are in Redis."""

from __future__ import annotations

import operator

import celery
import pytest
from celery import Celery

from support.apps.worker_app import die_once, hold, open_gate, run_later
from support.asking import ask
from support.started.rabbitmq_server import GivenRabbitmq
from support.tasks.ending_tasks import end_late
from support.waiting import DEADLINE, wait_until
from support.worker.lock_watch import executes
from support.worker.tiers import SLOW
from support.worker.worker_fleet import NO_REMOTE_CONTROL
from timeline import overlaps

BACK = "was requeued:"
SETTINGS = {"include": ["support.tasks.ending_tasks"], **NO_REMOTE_CONTROL}


@pytest.fixture
def close_connections(rabbitmq):
    """Closes what the workers have at the broker."""
    if isinstance(rabbitmq, GivenRabbitmq):
        pytest.skip("closes all connections at its RabbitMQ: not at one that was given")
    return rabbitmq.close_connections


@pytest.fixture
def own_fleet(new_fleet):
    """A classic queue without workers."""
    return new_fleet("direct", **SETTINGS)


@pytest.fixture(scope="module")
def shared_fleet(open_fleet):
    # By default, the worker requeues the message of a dead run after a tenth of a second, even if
    # its lock is not released yet.
    unhurried = {"app.background.BRIEF_WAIT": DEADLINE}
    with open_fleet("direct", patched=unhurried, **SETTINGS) as fleet:
        fleet.start(concurrency=4, worker_prefetch_multiplier=2)
        yield fleet


@pytest.fixture
def worker(shared_fleet, new_log):
    """A worker that these tests share. It takes eight messages at a time."""
    new_log(shared_fleet.workers[0])
    return shared_fleet.workers[0]


@pytest.fixture
def wait_for_empty_queue(rabbitmq):
    """Waits until no message of a worker's queue is left, neither there nor in a worker's hands."""

    def wait_for_empty_queue(worker):
        queue = worker.worker_queue
        wait_until(lambda: rabbitmq.messages(queue) == 0, "every message is acknowledged")

    return wait_for_empty_queue


def test_a_killed_childs_lock_is_free_before_its_message_is_requeued(
    shared_fleet, worker, history, label, wait_for_empty_queue
):
    (result,) = shared_fleet.send(die_once, label)

    assert result.get(timeout=DEADLINE) == label
    first, second = history.wait_for_ends(label)
    assert (first.task_id, first.is_over) == (second.task_id, False)
    assert not executes(first.pid)
    assert f"[{result.id}] {BACK}" not in worker.logs()
    wait_for_empty_queue(worker)


def test_a_body_that_requeues_its_own_message_does_not_conflict_with_its_own_lock(
    shared_fleet, worker, history, label, wait_for_empty_queue
):
    (result,) = shared_fleet.send(end_late, label, "body: Reject to the queue, once")

    assert result.get(timeout=DEADLINE) == label
    first, second = history.wait_for_ends(label, count=2)
    assert first.task_id == second.task_id
    assert overlaps([first, second]) == 0
    assert f"[{result.id}] {BACK}" not in worker.logs()
    wait_for_empty_queue(worker)


@SLOW
@pytest.mark.by_version
def test_a_run_that_outlives_its_connection_does_not_run_again(
    own_fleet, close_connections, history, label, wait_for_empty_queue
):
    (worker,) = own_fleet.start(task_acks_late=True)
    (result,) = own_fleet.send(hold, label)
    history.wait_for_starts(label)

    # When the connection is lost, a copy comes, finds the lock under its own id, and waits
    close_connections()
    wait_until(lambda: worker.logs().count(f"[{result.id}] received") > 1, "the copy is there")
    if celery.VERSION >= (5, 7):  # before, it stands in line for the child that runs the first
        wait_until(lambda: f"[{result.id}] {BACK}" in worker.logs(), "it found the lock held")
    open_gate(label)

    # Then it ends without running, since the first one has succeeded
    assert result.get(timeout=DEADLINE) == label
    wait_until(lambda: "has already succeeded" in worker.logs(), "the copy has ended")
    assert len(history.runs(label)) == 1
    wait_for_empty_queue(worker)


@SLOW
@pytest.mark.by_version
def test_a_run_that_waits_while_the_connection_is_lost_blocks_no_others_later(
    own_fleet, close_connections, app, rabbitmq, history, label
):
    # Given more runs that wait than messages may come ahead of their time
    (worker,) = own_fleet.start(worker_enable_remote_control=True)
    own_fleet.send(hold, label)
    history.wait_for_starts(label)
    waiting = [own_fleet.send(run_later, label, number)[0] for number in range(10)]

    def times(what):
        return [worker.logs().count(f"[{result.id}] {what}") for result in waiting]

    wait_until(lambda: all(times("is waiting in line")), "all wait")
    received = times("received")
    close_connections()
    # One of them goes to the pool: before Celery 5.7 perhaps behind the holder, until that ends.
    wait_until(lambda: all(map(operator.gt, times("received"), received)), "all are there again")
    open_gate(label)
    assert [result.get(timeout=DEADLINE) for result in waiting] == list(range(10))

    # Then as many as before may. Apps with equal settings share connections, which another test may
    # have closed: this one has settings of its own.
    own = {"broker_transport_options": {"client_properties": {"test": label}}}
    expected = 2 * app.conf.worker_prefetch_multiplier
    with Celery(broker=rabbitmq.url, set_as_current=False, changes=own) as client:
        wait_until(
            lambda: ask(client, worker.hostname(), "stats")["prefetch_count"] == expected,
            "it is as before",
        )


@SLOW
@pytest.mark.by_version
def test_a_run_stuck_behind_another_in_the_pool_does_not_block_other_runs(
    own_fleet, close_connections, history, label
):
    # Given a worker that forgets with its connection, before Celery 5.7, which process is busy
    (worker,) = own_fleet.start(concurrency=2)
    (holder,) = own_fleet.send(hold, label)
    history.wait_for_starts(label)
    close_connections()
    wait_until(lambda: worker.logs().count("Connected to amqp") > 1, "it is connected again")

    # When the first of two runs that wait in line may stand behind the busy one
    pairs = [
        [own_fleet.send(run_later, f"{label}{n}", number)[0] for number in (1, 2)] for n in range(3)
    ]

    # Then the second one runs nevertheless
    assert [second.get(timeout=DEADLINE) for _, second in pairs] == [2, 2, 2]
    assert not holder.ready()
    open_gate(label)
    assert [first.get(timeout=DEADLINE) for first, _ in pairs] == [1, 1, 1]
    # And the run that was acknowledged early has outlived its connection
    assert holder.get(timeout=DEADLINE) == label
    assert len(history.runs(label)) == 1


def test_a_run_that_is_cancelled_with_its_connection_runs_again(
    own_fleet, close_connections, history, label, wait_for_empty_queue
):
    (worker,) = own_fleet.start(
        task_acks_late=True, worker_cancel_long_running_tasks_on_connection_loss=True
    )
    (result,) = own_fleet.send(hold, label)
    history.wait_for_starts(label)

    close_connections()
    history.wait_for_starts(label, count=2)
    open_gate(label)

    assert result.get(timeout=DEADLINE) == label
    runs = history.wait_for_ends(label, count=2)
    assert {run.task_id for run in runs} == {result.id}
    assert overlaps(runs) == 0
    wait_for_empty_queue(worker)
