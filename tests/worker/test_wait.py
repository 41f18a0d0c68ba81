"""``wait``: runs stand in line without a slot, and the release calls the first of them."""

from __future__ import annotations

import os
import signal
import time

import pytest
from celery import states

from celery_singleton_lock import LockHeldError
from support.apps.worker_app import (
    hold,
    hold_in_line,
    hold_in_line_with_short_ttl,
    open_gate,
    run_in_line,
    run_in_line_late,
    wait_a_second,
)
from support.asking import command
from support.waiting import DEADLINE, wait_until
from support.worker.lock_watch import LockWatch
from support.worker.tiers import IN_CI, ORDER, QUICK, SLOW, for_each, row
from timeline import overlaps


def stands_in_line(log, result):
    wait_until(lambda: f"[{result.id}] is waiting in line" in log(), "it stands in line")


@for_each("pool", prefork=QUICK, threads=IN_CI, gevent=IN_CI, eventlet=IN_CI)
def test_waiting_runs_start_in_fifo_order(shared_worker, new_log, history, label, pool):
    worker = shared_worker(pool)
    log = new_log(worker)
    first = hold_in_line.apply_async((label,), queue=worker.worker_queue)
    history.wait_for_starts(label)
    waiting = []
    for _ in range(3):
        waiting.append(run_in_line.apply_async((label,), queue=worker.worker_queue))
        stands_in_line(log, waiting[-1])

    open_gate(label)

    assert [result.get(timeout=DEADLINE) for result in waiting] == [label] * 3
    runs = history.wait_for_ends(label, count=4)
    assert [run.task_id for run in runs] == [result.id for result in (first, *waiting)]
    assert overlaps(runs) == 0


@QUICK
def test_a_release_wakes_a_waiting_run_of_another_worker_at_once(
    shared_worker, new_log, history, label
):
    here, there = shared_worker("prefork", 1), shared_worker("prefork", 2)
    log = new_log(there)
    hold_in_line.apply_async((label,), queue=here.worker_queue)
    history.wait_for_starts(label)
    waiting = run_in_line.apply_async((label,), queue=there.worker_queue)
    stands_in_line(log, waiting)

    open_gate(label)

    waiting.get(timeout=DEADLINE)
    first, second = history.wait_for_ends(label, count=2)
    assert second.start > first.end


@QUICK
def test_a_run_that_has_waited_for_its_wait_timeout_fails(worker, history, label):
    holder = hold.apply_async((label,), queue=worker.worker_queue)
    history.wait_for_starts(label)

    waiting = wait_a_second.apply_async((label,), queue=worker.worker_queue)
    with pytest.raises(LockHeldError, match="lock_wait_timeout has expired") as caught:
        waiting.get(timeout=DEADLINE)

    assert waiting.state == states.FAILURE
    assert caught.value.holder.task_id == holder.id
    assert [run.task_id for run in history.runs(label)] == [holder.id]


@ORDER
def test_no_time_limit_counts_while_a_run_waits(worker, new_log, history, label):
    log = new_log(worker)
    hold_in_line.apply_async((label,), queue=worker.worker_queue)
    history.wait_for_starts(label)

    waiting = run_in_line.apply_async((label,), queue=worker.worker_queue, soft_time_limit=4)
    stands_in_line(log, waiting)
    time.sleep(4.5)
    open_gate(label)

    assert waiting.get(timeout=DEADLINE) == label


def test_a_waiting_run_that_is_revoked_leaves_the_line(worker, new_log, history, label, app):
    log = new_log(worker)
    hold_in_line.apply_async((label,), queue=worker.worker_queue)
    history.wait_for_starts(label)
    revoked = run_in_line.apply_async((label,), queue=worker.worker_queue)
    stands_in_line(log, revoked)
    next_one = run_in_line.apply_async((label,), queue=worker.worker_queue)
    stands_in_line(log, next_one)

    command(app, worker.hostname(), "revoke", task_id=revoked.id, terminate=True)
    wait_until(lambda: revoked.state == states.REVOKED, "it is revoked")
    open_gate(label)

    assert next_one.get(timeout=DEADLINE) == label
    runs = history.wait_for_ends(label, count=2)
    assert revoked.id not in {run.task_id for run in runs}


@pytest.mark.by_version
@pytest.mark.parametrize(
    ("pool", "task"),
    [
        row(IN_CI if pool == "prefork" and task is run_in_line else SLOW, pool, task)
        for pool in ("prefork", "threads", "solo")
        for task in (run_in_line, run_in_line_late)
    ],
)
def test_a_warm_shutdown_requeues_waiting_runs(
    start_worker, shared_worker, new_log, history, label, pool, task
):
    # Given a run that waits for a lock of another worker
    elsewhere = shared_worker("prefork")
    holder = hold_in_line.apply_async((label,), queue=elsewhere.worker_queue)
    history.wait_for_starts(label)
    worker = start_worker(pool=pool, concurrency=1)
    log = new_log(worker)
    waiting = task.apply_async((label,), queue=worker.worker_queue)
    stands_in_line(log, waiting)

    # When its worker is asked to stop, it does so although the lock is held
    os.kill(worker.container.process.pid, signal.SIGTERM)
    worker.container.wait_for_exit()

    # Then the next worker runs it
    assert [run.task_id for run in history.runs(label)] == [holder.id]
    open_gate(label)
    worker.container.start()
    assert waiting.get(timeout=DEADLINE) == label
    runs = history.wait_for_ends(label, count=2)
    assert [run.task_id for run in runs] == [holder.id, waiting.id]


@ORDER
def test_the_next_waiter_gets_the_lock_soon_after_the_head_of_the_line_is_killed(
    start_worker, shared_worker, new_log, lock_server, history, label
):
    # Given a line of eight on one worker, and a ninth on another
    elsewhere, doomed = shared_worker("prefork"), start_worker(pool="threads", concurrency=8)
    logs = [(doomed, new_log(doomed))] * 8 + [(elsewhere, new_log(elsewhere))]
    hold_in_line.apply_async((label,), queue=elsewhere.worker_queue)
    history.wait_for_starts(label)
    for worker, log in logs:
        last = run_in_line.apply_async((label,), queue=worker.worker_queue)
        stands_in_line(log, last)

    # When that worker is killed, and then the lock is released
    doomed.container.kill()
    with LockWatch(lock_server.client(), hold_in_line.lock(label).key) as watch:
        open_gate(label)
        last.get(timeout=DEADLINE)

    # Then the ninth has it long before the lock was handed to each of the dead in turn
    first, second = history.wait_for_ends(label, count=2)
    assert second.task_id == last.id
    holders = watch.owners_within(first.end, second.start) - {None}
    assert len(holders) <= 4, "the last holder, one or two of the dead, and the ninth"
    print(f"{second.start - first.end:.1f} s, {len(holders)} holders")


@pytest.mark.parametrize("grace", [row(IN_CI, DEADLINE, id="at all"), row(ORDER, 10, id="soon")])
def test_a_waiting_run_gets_the_lock_of_a_killed_worker_when_its_ttl_is_over(
    start_worker, shared_worker, new_log, history, label, grace
):
    here, doomed = shared_worker("prefork"), start_worker(pool="threads")
    log = new_log(here)
    hold_in_line_with_short_ttl.apply_async((label,), queue=doomed.worker_queue)
    history.wait_for_starts(label)
    waiting = run_in_line.apply_async((label,), queue=here.worker_queue)
    stands_in_line(log, waiting)

    doomed.container.kill()
    killed_at = time.monotonic()
    waiting.get(timeout=DEADLINE)

    assert time.monotonic() - killed_at < hold_in_line_with_short_ttl.lock_ttl + grace
