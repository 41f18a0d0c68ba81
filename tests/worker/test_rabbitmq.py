"""The promises over RabbitMQ, which redelivers at once; locks and results are in Redis."""

from __future__ import annotations

import operator
import os
import signal
import time
from datetime import datetime, timedelta, timezone

import celery
import psutil
import pytest
from celery import Celery

from asking import ask
from ending_tasks import end_late
from lock_watch import executes
from rabbitmq_server import GivenRabbitmq
from rerun_tasks import effect_of, update
from scope_tasks import hold_once
from tiers import SLOW
from timeline import overlaps
from waiting import DEADLINE, SHORT_TTL, wait_until
from worker_app import count, die_once, hold, open_gate, return_message, run, run_later
from worker_fleet import NO_REMOTE_CONTROL

BACK = "was requeued:"
SETTINGS = {"include": ["ending_tasks", "rerun_tasks", "scope_tasks"], **NO_REMOTE_CONTROL}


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
    unhurried = {"app.background.LONGEST_WAIT": DEADLINE}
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


@SLOW
@pytest.mark.parametrize("others", [0, 10], ids=["alone", "among others"])
def test_a_killed_workers_run_is_redelivered_and_waits_until_the_dead_ones_lock_lapses(
    own_fleet, history, label, wait_for_empty_queue, others
):
    # Given a run, and others that want its lock
    workers = own_fleet.start(2, concurrency=1, task_acks_late=True, singleton_lock_ttl=SHORT_TTL)
    (result,) = own_fleet.send(hold, label)
    (first,) = history.wait_for_starts(label)
    results = [result, *own_fleet.send(run_later, label, count=others)]
    workers.sort(
        key=lambda worker: worker.container.process.pid == psutil.Process(first.pid).ppid()
    )
    survivor, owner = workers

    # When the main process of its worker is killed, and with it the child
    owner.container.process.kill()
    wait_until(lambda: not executes(first.pid), "the child is dead")
    first = first._replace(end=time.monotonic())
    open_gate(label)

    # Then its message goes to the other worker at once, finds the lock, and is not dropped
    wait_until(lambda: f"[{result.id}] {BACK}" in survivor.logs(), "the copy found the lock held")
    for each in results:
        each.get(timeout=DEADLINE)
    runs = [first, *history.wait_for_ends(label, count=1 + others)[1:]]
    assert [each.task_id for each in runs].count(result.id) == 2
    assert len(runs) == 2 + others
    assert overlaps(runs) == 0
    assert runs[1].fencing_token > first.fencing_token
    wait_for_empty_queue(survivor)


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


def test_runs_that_wait_for_a_lock_let_others_by_and_all_run_in_the_end(
    shared_fleet, worker, history, label, new_label, wait_for_empty_queue
):
    # Given more contenders than the worker takes messages
    (holder,) = shared_fleet.send(hold, label)
    history.wait_for_starts(label)
    contenders = [shared_fleet.send(run_later, label, number)[0] for number in range(10)]
    for each in contenders:
        wait_until(lambda each=each: f"[{each.id}] is waiting in line" in worker.logs(), "it waits")

    # When other messages come, they are not starved
    other = new_label()
    others = [shared_fleet.send(run, f"{other}{n}")[0] for n in range(20)]
    assert [each.get(timeout=DEADLINE) for each in others] == [f"{other}{n}" for n in range(20)]
    assert not holder.ready()

    # Then each contender runs once
    open_gate(label)
    assert [each.get(timeout=DEADLINE) for each in contenders] == list(range(10))
    runs = history.wait_for_ends(label, count=11)
    assert sorted(each.task_id for each in runs[1:]) == sorted(each.id for each in contenders)
    assert overlaps(runs) == 0
    wait_for_empty_queue(worker)


def test_a_requeued_message_says_what_it_said_before(
    shared_fleet, worker, history, label, wait_for_empty_queue
):
    shared_fleet.send(hold, label)
    history.wait_for_starts(label)
    expires = datetime.now(timezone.utc) + timedelta(minutes=5)

    (reporting,) = shared_fleet.send(
        return_message, label, headers={"mine": 1}, priority=3, expires=expires
    )
    wait_until(lambda: f"[{reporting.id}] is waiting in line" in worker.logs(), "it waits")
    open_gate(label)

    headers, priority, expires_then = reporting.get(timeout=DEADLINE)
    assert (headers["mine"], priority) == (1, 3)
    assert datetime.fromisoformat(expires_then) == expires
    assert overlaps(history.wait_for_ends(label, count=2)) == 0
    wait_for_empty_queue(worker)


def test_one_update_follows_a_run_and_a_killed_one_comes_again(
    shared_fleet, worker, history, label, wait_for_empty_queue
):
    (first,) = shared_fleet.send(update, label, 1)
    (run,) = history.wait_for_starts(label)
    *older, newest = [shared_fleet.send(update, label, number)[0] for number in range(2, 8)]
    wait_until(lambda: f"[{newest.id}] {BACK}" in worker.logs(), "it was requeued")

    os.kill(run.pid, signal.SIGKILL)
    open_gate(label)

    assert newest.get(timeout=DEADLINE) == 7
    wait_until(lambda: all(each.ready() for each in [first, *older]), "all others are done with")
    assert effect_of(label) == 7
    assert overlaps([each for each in history.runs(label) if each.is_over]) == 0
    wait_for_empty_queue(worker)


def test_a_call_is_published_once_from_its_publish_to_its_end(
    shared_fleet, worker, history, label, wait_for_empty_queue
):
    (first,) = shared_fleet.send(hold_once, label, countdown=1)

    duplicates = shared_fleet.send(hold_once, label)
    history.wait_for_starts(label)
    duplicates += shared_fleet.send(hold_once, label)
    open_gate(label)

    assert {each.id for each in duplicates} == {first.id}
    assert first.get(timeout=DEADLINE) == label
    assert len(history.runs(label)) == 1
    wait_for_empty_queue(worker)


@SLOW
def test_fifty_runs_of_two_workers_count_to_fifty(own_fleet, history, label, wait_for_empty_queue):
    workers = own_fleet.start(2)

    results = own_fleet.send(count, label, count=50)

    assert sorted(each.get(timeout=DEADLINE) for each in results) == list(range(1, 51))
    assert overlaps(history.wait_for_ends(label, count=50)) == 0
    wait_for_empty_queue(workers[0])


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
        return [worker.logs().count(f"[{each.id}] {what}") for each in waiting]

    wait_until(lambda: all(times("is waiting in line")), "all wait")
    received = times("received")
    close_connections()
    # One of them goes to the pool: before Celery 5.7 perhaps behind the holder, until that ends.
    wait_until(lambda: all(map(operator.gt, times("received"), received)), "all are there again")
    open_gate(label)
    assert [each.get(timeout=DEADLINE) for each in waiting] == list(range(10))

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
def test_a_run_that_stands_behind_another_one_keeps_nobody_waiting(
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
        [own_fleet.send(run_later, f"{label}{n}", each)[0] for each in (1, 2)] for n in range(3)
    ]

    # Then the second one runs nevertheless
    assert [second.get(timeout=DEADLINE) for _, second in pairs] == [2, 2, 2]
    assert not holder.ready()
    open_gate(label)
    assert [first.get(timeout=DEADLINE) for first, _ in pairs] == [1, 1, 1]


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
    assert {each.task_id for each in runs} == {result.id}
    assert overlaps(runs) == 0
    wait_for_empty_queue(worker)


@SLOW
def test_a_run_that_was_acknowledged_early_outlives_its_connection(
    own_fleet, close_connections, history, label, wait_for_empty_queue
):
    (worker,) = own_fleet.start()
    (result,) = own_fleet.send(hold, label)
    history.wait_for_starts(label)

    close_connections()
    wait_until(lambda: worker.logs().count("Connected to amqp") > 1, "it is connected again")
    open_gate(label)

    assert result.get(timeout=DEADLINE) == label
    assert len(history.runs(label)) == 1
    wait_for_empty_queue(worker)
