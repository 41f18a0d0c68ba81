"""A stream of newcomers that keeps a lock busy, and one run among them that waits."""

from __future__ import annotations

import threading
import time

import pytest

from support.apps.worker_app import open_gate, run_later, stream_skip, stream_wait
from support.waiting import DEADLINE, wait_until

pytestmark = pytest.mark.nightly(part="order")

#: Newcomers a second, and seconds that each holds the lock: twice as much as it can bear.
RATE, HOLD = 7, 0.3
#: Newcomers that have had the lock before the other run comes.
BEFORE = 4


@pytest.fixture
def stream(worker_with_many_slots, history, held_locks, label):
    """Begins a stream of newcomers that ends with the test; returns who of them was sent when."""
    queue, is_over, threads = worker_with_many_slots.worker_queue, threading.Event(), []
    all_will_run = {}

    def flow(task, sent):
        while not is_over.wait(1 / RATE):
            now = time.monotonic()
            newcomer = task.apply_async((label, HOLD), queue=queue, ignore_result=True)
            sent[newcomer.id] = now

    def stream(task):
        sent = {}
        if task is not stream_skip:
            all_will_run[label] = sent
        threads.append(threading.Thread(target=flow, args=(task, sent)))
        threads[-1].start()
        return sent

    yield stream
    is_over.set()
    for thread in threads:
        thread.join()
    open_gate(label)

    # Between two runs nobody holds the lock: that alone does not say that the stream is over.
    def all_have_run():
        begun = {run.task_id for run in history.runs(label)}
        return all(sent.keys() <= begun for sent in all_will_run.values()) and not held_locks()

    wait_until(all_have_run, "all newcomers have run, and their line is over")


@pytest.fixture
def worker_with_many_slots(start_worker):
    """All newcomers can wait at once: what is in no slot nobody can let in.

    A newcomer that still comes when the worker is killed leaves its lock for so long only.
    """
    return start_worker(pool="threads", concurrency=60, singleton_lock_ttl=20.0)


@pytest.mark.parametrize("task", [stream_skip, stream_wait])
def test_a_waiting_run_is_not_starved_by_a_stream_of_new_calls(
    worker_with_many_slots, stream, history, label, task
):
    # Given a stream that keeps the lock busy
    sent = stream(task)
    history.wait_for_starts(label, count=BEFORE)

    # When another run comes
    waiting = run_later.apply_async((label,), queue=worker_with_many_slots.worker_queue)
    # A busy worker may ask for several at once that came one after the other: it stands in line
    # then, or has found the lock free.
    in_line, log = f"[{waiting.id}] is waiting in line", worker_with_many_slots.logs
    wait_until(lambda: in_line in log() or waiting.ready(), "it has asked for the lock")
    came_at = time.monotonic()

    # Then it has its turn before those that come later
    waiting.get(timeout=DEADLINE)
    runs = history.runs(label)
    (own,) = (run for run in runs if run.task_id == waiting.id)
    before = [run.task_id for run in runs if run.start < own.start]
    passed = [task_id for task_id in before if sent.get(task_id, 0) > came_at]
    assert len(passed) <= 1  # the lock may have been free when it came
