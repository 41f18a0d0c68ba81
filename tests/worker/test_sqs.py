"""Real workers whose broker is moto, an emulator of Amazon SQS, on a loopback port."""

from __future__ import annotations

import os
import re
import signal

import kombu
import pytest

from celery_singleton_lock import Locks
from waiting import DEADLINE, wait_until
from worker_app import hold_late, open_gate, run_in_line_late

#: Only the job that runs these has to install the dependency group "sqs".
pytestmark = pytest.mark.matrix


@pytest.fixture
def start(sqs, start_worker, new_app):
    """Starts a worker on a new queue, and returns it with an app that sends there."""

    def start(queue):
        settings = sqs.settings(queue)
        return start_worker(**settings), new_app(**settings)

    return start


def test_a_run_with_a_deduplication_id_is_not_lost_when_it_has_to_wait(start, label):
    worker, sender = start(f"{label}.fifo")
    with run_in_line_late.lock(label):
        ids = {"MessageGroupId": "orders", "MessageDeduplicationId": "order-1"}
        result = sender.send_task(run_in_line_late.name, (label,), **ids)
        worker.wait_for_log(f"[{result.id}] goes back to the queue")

    assert result.get(timeout=DEADLINE) == label


@pytest.mark.skipif(kombu.VERSION < (5, 5), reason="This kombu does not get the receive count")
def test_a_redelivered_run_waits_for_its_lock_and_a_new_one_is_skipped(start, history, label):
    worker, sender = start(label)
    result = sender.send_task(hold_late.name, (label,))
    (first,) = history.wait_for_starts(label)

    # The worker stands still, so that the message cannot come again before the lock is taken.
    worker.kill("SIGSTOP")
    os.kill(first.pid, signal.SIGKILL)
    lock = hold_late.lock(label)
    Locks(hold_late.app).force_release(lock.key, hold_late.holder(label))
    with lock:
        worker.kill("SIGCONT")
        new = sender.send_task(hold_late.name, (label,))
        worker.wait_for_log(f"[{new.id}] skipped")
        wait_until(
            lambda: re.search(rf"{result.id}. (skipped|goes back)", worker.logs()), "it came again"
        )
    open_gate(label)

    assert result.get(timeout=DEADLINE) == label
