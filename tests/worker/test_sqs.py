"""What only Amazon SQS has: timeouts and redrive policies of queues, groups, message attributes.

The workers are real, and their broker is an emulator on a loopback port.
"""

from __future__ import annotations

import base64
import os
import re
import signal
import time
from functools import partial

import kombu
import pytest

from celery_singleton_lock import DeliveryLimitError, Locks
from celery_singleton_lock.worker.waiting.overflow import LONGEST_LINE
from support.apps.worker_app import (
    add,
    hold_in_line,
    hold_late,
    open_gate,
    run_in_line,
    run_in_line_late,
)
from support.tasks import sqs_tasks
from support.tasks.sqs_tasks import (
    describe_message,
    fail_at_gate,
    hold_one_of_six,
    leave_to_sqs,
    skip_late,
)
from support.waiting import DEADLINE, wait_until

EXTEND = "ChangeMessageVisibilityBatch"
#: A visibility timeout that a test can outwait, and that a busy machine can keep.
TIMEOUT = 9


@pytest.fixture
def start(sqs, start_worker, new_app):
    """Starts a worker on a queue. Returns it, and a function that calls a task there by name."""

    def start(queue, pool="prefork", **options):
        settings = sqs.settings(queue, **options)
        worker, sender = (
            start_worker(include=["support.tasks.sqs_tasks"], pool=pool, **settings),
            new_app(**settings),
        )

        def send(task, *args, **options):
            return sender.send_task(task.name, args, **options)

        send.app = sender
        return worker, send

    return start


def wait_until_parked(task, label, count):
    def parked():
        line = Locks(task.app).line(task.lock(label).key)
        return sum(waiter.state == "parked" for waiter in line) >= count

    wait_until(parked, f"{count} runs are parked")


# --- the queue's visibility timeout ---


@pytest.mark.by_version
@pytest.mark.parametrize("pool", ["prefork", "solo", "gevent"])
def test_sqs_delivers_no_copy_of_a_run_that_waits_or_runs(sqs, start, history, label, pool):
    # Given a queue that dead-letters a message instead of delivering it again
    queue = sqs.create(label, TIMEOUT, max_receives=1)
    worker, send = start(queue, pool, predefined=True)
    results = [send(fail_at_gate, label, countdown=TIMEOUT + 3)]
    worker.wait_for_log("] received")
    results += [send(fail_at_gate, label) for _ in range(1 if pool == "solo" else 3)]

    wait_until(lambda: sqs.requests(queue)[EXTEND] >= 5, "the timeout would have ended")
    assert not sqs.client.receive_message(QueueUrl=sqs.url(queue)).get("Messages")
    open_gate(label)

    wait_until(lambda: not sqs.count(queue), "all have run")
    assert sorted(run.task_id for run in history.runs(label)) == sorted(r.id for r in results)
    assert sqs.dead_letters(queue) == 0


def test_a_waiting_run_is_republished_if_its_visibility_timeout_cannot_be_extended(
    sqs, start, history, label
):
    queue = sqs.create(label, 2 * TIMEOUT, max_receives=1)
    worker, send = start(queue)
    with sqs.denying(EXTEND, queue), run_in_line.lock(label):
        result = send(run_in_line, label)
        wait_until(lambda: sqs.requests(queue)["DeleteMessage"] >= 3, "it was sent anew twice")

    assert result.get(timeout=DEADLINE) == label
    assert (len(history.runs(label)), sqs.dead_letters(queue)) == (1, 0)
    assert worker.logs().count("the permission sqs:ChangeMessageVisibility") == 1


@pytest.mark.by_version
@pytest.mark.parametrize("pool", ["solo", "gevent"])
def test_a_worker_that_stops_polling_extends_every_message_that_it_has_received(
    sqs, start_worker, new_app, history, label, new_label, pool
):
    settings = sqs.settings(sqs.create(label, TIMEOUT, max_receives=1))
    labels = [label, *(new_label() for _ in range(3))]
    for name in labels:
        new_app(**settings).send_task(fail_at_gate.name, [name])
    start_worker(include=["support.tasks.sqs_tasks"], pool=pool, concurrency=1, **settings)

    wait_until(lambda: sqs.requests(label)[EXTEND] >= 5, "the timeout would have ended")
    for name in labels:
        open_gate(name)

    wait_until(lambda: not sqs.count(label), "all have run")
    assert (len(history.runs(*labels)), sqs.dead_letters(label)) == (4, 0)
    assert sqs.requests(label)["ReceiveMessage"] >= 3, "they did not come together"


def test_a_copy_of_a_message_without_an_id_does_not_run(sqs, start, history, label):
    worker, send = start(label)
    # Unlike delay(), send_task() gives it no message_id.
    result = send(sqs_tasks.hold_without_result, label, ignore_result=True)
    history.wait_for_starts(label)

    sqs.end_visibility_timeout(label)
    wait_until(lambda: worker.logs().count(f"[{result.id}] received") == 3, "the copy waits")
    open_gate(label)

    wait_until(lambda: not sqs.count(label), "the copy is gone")
    assert len(history.runs(label)) == 1


@pytest.mark.by_version  # each kombu polls, and returns messages, in its own way
def test_the_last_poll_of_a_stopping_worker_does_not_get_what_it_hands_back(
    sqs, start, history, label
):
    # Given a worker that always has a poll open, and whose body keeps it from ending
    worker, send = start(sqs.create(label), wait_time_seconds=3, polling_interval=0)
    results = [send(hold_in_line, label)]
    history.wait_for_starts(label)
    results += [send(run_in_line, label) for _ in range(12)]
    wait_until(
        lambda: worker.logs().count("] is waiting in line") == 12, "more than one batch waits"
    )

    worker.kill("SIGTERM")
    other, _ = start(label)

    wait_until(lambda: other.logs().count("] received") >= 12, "they come before their timeout")
    open_gate(label)
    worker.container.wait_for_exit()
    assert [result.get(timeout=DEADLINE) for result in results] == 13 * [label]
    # kombu has not returned them once more, which would take them from the other worker.
    assert (len(history.runs(label)), sqs.requests(label)["ChangeMessageVisibility"]) == (13, 0)


# --- redelivery, and the redrive policy ---


def test_a_redelivered_run_waits_for_its_lock_and_a_new_one_is_skipped(start, history, label):
    worker, send = start(label)
    result = send(skip_late, label)
    (first,) = history.wait_for_starts(label)

    # The worker stands still, so that the message cannot come again before the lock is taken.
    worker.kill("SIGSTOP")
    os.kill(first.pid, signal.SIGKILL)
    lock = skip_late.lock(label)
    Locks(skip_late.app).force_release(lock.key, skip_late.holder(label))
    with lock:
        worker.kill("SIGCONT")
        new = send(skip_late, label)
        worker.wait_for_log(f"[{new.id}] skipped")
        wait_until(
            lambda: re.search(rf"{result.id}. (skipped|was requeued:)", worker.logs()),
            "it came again",
        )
    open_gate(label)

    assert result.get(timeout=DEADLINE) == label


@pytest.mark.parametrize(
    ("kind", "max_receives", "stop"),
    [("", 1, "SIGTERM"), (".fifo", 1, "SIGTERM"), ("", 2, "SIGTERM"), (".fifo", 2, "SIGKILL")],
)
def test_waiting_runs_outlast_more_workers_than_their_redrive_policy_allows(
    sqs, start, history, label, kind, max_receives, stop
):
    queue = sqs.create(label + kind, max_receives=max_receives)
    worker, send = start(queue)
    assert f"has a maxReceiveCount of {max_receives}" in worker.logs()

    def count(text):
        return worker.logs().rpartition("Connected to")[2].count(text)

    with run_in_line.lock(label):
        results = [send(run_in_line, label) for _ in range(3)]
        for earlier_workers in range(max_receives):
            if earlier_workers:
                wait_until(lambda: count("] received") == 6, "all were sent anew")
            wait_until_parked(run_in_line, label, 3)
            wait_until(lambda: sqs.count(queue) == 3, "their earlier messages are deleted")
            worker.kill(stop)
            worker.container.wait_for_exit()
            if stop == "SIGKILL":
                sqs.end_visibility_timeout(queue)
            worker.container.start()
            worker.ready()
        assert sqs.dead_letters(queue) == 0

    assert [result.get(timeout=DEADLINE) for result in results] == 3 * [label]
    assert len(history.runs(label)) == 3


def test_a_redelivered_run_is_republished_although_no_slot_is_free(
    sqs, start_worker, new_app, history, label
):
    """Otherwise each deploy would count, until the run is dead-lettered without having started."""
    settings = sqs.settings(sqs.create(label, max_receives=3))
    send = partial(new_app(**settings).send_task, fail_at_gate.name, [label])
    for _ in range(3):
        send()
    received = 0
    while received < 3:  # as by a worker that was killed
        received += len(sqs.client.receive_message(QueueUrl=sqs.url(label)).get("Messages", ()))
    send()
    start_worker(include=["support.tasks.sqs_tasks"], concurrency=1, **settings)
    history.wait_for_starts(label)

    sqs.end_visibility_timeout(label)

    wait_until(lambda: sqs.requests(label)["DeleteMessage"] >= 3, "they were sent anew")
    open_gate(label)


def test_a_failure_that_is_not_acknowledged_ends_in_the_dead_letter_queue(
    sqs, start, history, label
):
    queue = sqs.create(label, 3, max_receives=3)
    _, send = start(queue)

    send(leave_to_sqs, label)

    wait_until(lambda: sqs.dead_letters(queue), "SQS has given up")
    assert len(history.runs(label)) <= 3


def test_a_run_that_kills_its_process_is_dead_lettered_although_waiting_resets_its_count(
    sqs, start, history, label
):
    queue = sqs.create(label, max_receives=2)
    worker, send = start(queue)
    result, lock = send(hold_late, label), hold_late.lock(label)

    for count in (1, 2):  # each time that it comes again, somebody else has its lock
        victim = history.wait_for_starts(label, count=count)[-1]
        worker.kill("SIGSTOP")
        os.kill(victim.pid, signal.SIGKILL)
        Locks(hold_late.app).force_release(lock.key, hold_late.holder(label))
        with hold_late.lock(label):
            deleted = sqs.requests(queue)["DeleteMessage"]
            worker.kill("SIGCONT")
            wait_until(lambda n=deleted: sqs.requests(queue)["DeleteMessage"] > n, "it is requeued")

    with pytest.raises(DeliveryLimitError):
        result.get(timeout=DEADLINE)
    wait_until(lambda: sqs.end_visibility_timeout(queue) or sqs.dead_letters(queue), "SQS gives up")
    assert len(history.runs(label)) == 2


# --- FIFO groups ---


def test_a_run_that_waits_does_not_hold_up_its_message_group(start, history, label):
    _, send = start(f"{label}.fifo")
    with run_in_line_late.lock(label):
        results = []
        for count in (1, 2, 3):  # the later ones find that runs wait for this lock already
            results.append(send(run_in_line_late, label, MessageGroupId="orders"))
            wait_until_parked(run_in_line_late, label, count)

        assert send(add, 1, 2, MessageGroupId="orders").get(timeout=DEADLINE) == 3

    assert [run.task_id for run in history.wait_for_ends(label, count=3)] == [r.id for r in results]


def test_calls_in_one_message_group_are_debounced(start, history, label):
    queue = f"{label}.fifo"
    worker, send = start(queue)
    results = []
    with send.app.connection_for_write() as connection:
        for _ in range(3):  # one by one, or SQS would deliver them together
            results.append(
                sqs_tasks.debounced.apply_async([label], queue=queue, connection=connection)
            )
            worker.wait_for_log(f"[{results[-1].id}] received")

    assert results[-1].get(timeout=DEADLINE) == label
    assert [run.task_id for run in history.runs(label)] == [results[-1].id]


# --- long lines ---


def test_a_busy_worker_keeps_most_of_a_long_line(sqs, start, history, label):
    """Runs leave one by one. If all of them did, the worker could start none for a long time."""
    _, send = start(label)
    count, key = 4 * LONGEST_LINE, hold_in_line.lock(label).key
    locks = Locks(hold_in_line.app)
    with hold_in_line.lock(label):
        results = [send(hold_one_of_six, label) for _ in range(count)]
        wait_until(lambda: locks.status(key).waiting == count, "all wait")
        before = sqs.requests(label)["SendMessage"]

    def sent():
        return sqs.requests(label)["SendMessage"] - before

    def has_stopped_sending():
        so_far = sent()
        time.sleep(1)  # on a busy machine this may count too few, but never too many
        return LONGEST_LINE <= so_far == sent()

    wait_until(has_stopped_sending, "it lacks slots, and has given runs to other workers")
    assert sent() < 2 * LONGEST_LINE
    open_gate(label)

    wait_until(lambda: not sqs.count(label), "all have started")
    runs = history.wait_for_ends(label, count=count)
    assert sorted(run.task_id for run in runs) == sorted(result.id for result in results)


# --- what a requeued message keeps ---


@pytest.mark.by_version
@pytest.mark.skipif(kombu.VERSION < (5, 6), reason="This kombu fetches no message attributes")
@pytest.mark.parametrize(
    ("kind", "pool", "sent", "kept"),
    [
        ("", "prefork", {"DelaySeconds": 1}, []),
        ("", "gevent", {"MessageGroupId": "tenant"}, ["MessageGroupId"]),
        (".fifo", "threads", {"MessageDeduplicationId": "order-1"}, ["MessageGroupId"]),
    ],
)
def test_a_requeued_message_keeps_its_attributes_but_not_its_delay_or_deduplication_id(
    start, label, kind, pool, sent, kept
):
    fetched = {"MessageAttributeNames": ["tenant", "proof"]}
    worker, send = start(label + kind, pool, fetch_message_attributes=fetched)
    attributes = {
        "tenant": {"DataType": "String", "StringValue": "ünï"},
        "proof": {"DataType": "Binary", "BinaryValue": b"\x00\xff"},
    }
    with describe_message.lock(label):
        result = send(describe_message, label, message_attributes=attributes, **sent)
        worker.wait_for_log(f"[{result.id}] was requeued:")

    properties, received = result.get(timeout=DEADLINE)
    assert list(properties) == kept
    assert received["tenant"] == "ünï"
    assert received["proof"] in (b"\x00\xff", base64.b64encode(b"\x00\xff").decode())
