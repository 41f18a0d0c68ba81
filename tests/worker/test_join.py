"""A duplicate that joins the run of the same call ends with the outcome of that one."""

from __future__ import annotations

import os
import re
import signal
from collections import Counter

import pytest
from celery import chord, states

from support.apps.worker_app import (
    collect,
    open_gate,
    share,
    share_after_retry,
    share_late,
    share_with_short_ttl,
)
from support.waiting import DEADLINE, wait_until
from support.worker.tiers import QUICK, SLOW, on_pools

#: What a worker logs of a run that has joined another one.
JOINED = "was requeued to wait for the result of an identical call"


@pytest.fixture
def log(worker, new_log):
    return new_log(worker)


@pytest.fixture
def hold(worker, history, label):
    """Starts a run that holds the lock of ``label`` until its gate is opened."""

    def hold(task=share):
        result = task.apply_async((label,), queue=worker.worker_queue)
        history.wait_for_starts(label)
        return result

    return hold


@pytest.fixture
def join(worker, log, label):
    """Sends a duplicate, and waits until it has met the lock."""

    def join(task=share):
        result = task.apply_async((label,), queue=worker.worker_queue)
        wait_until(lambda: f"[{result.id}] {JOINED}" in log(), "it has met the lock")
        return result

    return join


def bodies(history, label):
    return Counter(run.task_id for run in history.runs(label))


@on_pools("threads", "gevent", "eventlet", prefork=QUICK)
def test_a_duplicate_ends_with_the_value_of_the_holder(worker, history, label, log, hold, join):
    holder = hold()
    duplicate = join()
    assert not duplicate.ready()

    open_gate(label)

    assert (duplicate.get(timeout=DEADLINE), holder.get()) == ("shared", "shared")
    assert duplicate.state == states.SUCCESS
    assert bodies(history, label) == {holder.id: 1}
    assert f"[{duplicate.id}] finished with the result of task {holder.id}" in log()


def test_a_joined_run_waits_for_the_retry_of_a_holder_that_keeps_its_lock(
    history, label, hold, join
):
    holder = hold(share_after_retry)
    duplicate = join(share_after_retry)
    open_gate(label)

    assert duplicate.get(timeout=DEADLINE) == "shared"
    assert bodies(history, label) == {holder.id: 2}


def joined(log):
    """The ids of those who have."""
    return set(re.findall(rf"\[([^]]+)\] {JOINED}", log()))


def header(task, label, queue):
    return [task.si(label).set(queue=queue) for _ in range(100)]


@SLOW
@pytest.mark.parametrize("is_killed", [False, True], ids=["all is well", "the holder is killed"])
def test_a_chord_of_a_hundred_equal_calls_shares_one_result(worker, history, log, label, is_killed):
    queue = worker.worker_queue
    result = chord(header(share_late, label, queue))(collect.s().set(queue=queue))
    (holder,) = history.wait_for_starts(label)
    wait_until(lambda: len(joined(log)) == 99, "the others have joined")

    if is_killed:
        os.kill(holder.pid, signal.SIGKILL)
        history.wait_for_starts(label, count=2)
    open_gate(label)

    assert result.get(timeout=3 * DEADLINE) == ["shared"] * 100
    assert len(history.runs(label)) == 1 + is_killed


@SLOW
def test_one_of_a_hundred_joined_calls_runs_when_the_holders_worker_is_killed(
    worker, start_worker, history, log, label
):
    doomed = start_worker(concurrency=1)
    share_with_short_ttl.apply_async((label,), queue=doomed.worker_queue)
    history.wait_for_starts(label)
    queue = worker.worker_queue
    result = chord(header(share_with_short_ttl, label, queue))(collect.s().set(queue=queue))
    wait_until(lambda: len(joined(log)) == 100, "they have joined")

    doomed.container.kill()
    open_gate(label)

    assert result.get(timeout=3 * DEADLINE) == ["shared"] * 100
    assert len(history.runs(label)) == 2
