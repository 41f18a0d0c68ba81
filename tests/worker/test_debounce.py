"""Of many delayed calls the newest runs, and a stream that never ends does not starve."""

from __future__ import annotations

import time
from itertools import count, cycle

from celery import states

from support.apps.worker_app import open_gate
from support.tasks.held_messages import held_queue, pass_on
from support.tasks.rerun_tasks import debounced, effect_of, update
from support.waiting import DEADLINE, wait_until
from support.worker.tiers import ORDER, QUICK, on_pools


def burst_key(label):
    return debounced.lock(label, 0).key.replace("}:", "}:burst:") + f":{debounced.name}"


@QUICK
def test_only_the_newest_call_of_a_burst_runs(worker, history, label, lock_server):
    # Given older calls that reach the worker only when it has noted the newest, however busy it is
    open_gate(label)
    older = [
        debounced.apply_async((label, number), countdown=2, queue=held_queue(label))
        for number in range(1, 5)
    ]
    newest = debounced.apply_async((label, 5), countdown=2.5, queue=worker.worker_queue)
    with lock_server.client() as client:
        wait_until(lambda: client.exists(burst_key(label)) or newest.ready(), "it is noted")

    pass_on(label, worker, count=len(older))

    assert newest.get(timeout=DEADLINE) == 5
    wait_until(lambda: all(result.ready() for result in older), "each caller has an answer")
    assert {result.state for result in older} == {states.REVOKED}
    assert [run.task_id for run in history.runs(label)] == [newest.id]


@ORDER
def test_the_newest_call_of_a_burst_runs_on_two_workers(shared_worker, history, label, lock_server):
    queues = cycle([shared_worker(pool).worker_queue for pool in ("prefork", "threads")])
    open_gate(label)
    began, countdown = time.monotonic(), 2.0

    calls = [
        debounced.apply_async((label, number), countdown=countdown, queue=next(queues))
        for number in range(1, 43)
    ]
    with lock_server.client() as client:
        burst = burst_key(label)
        wait_until(lambda: client.hget(burst, "task_id") == calls[-1].id, "the last is noted")
        assert client.ttl(burst) > 0
    is_one_burst = time.monotonic() - began < countdown  # on a busy machine it may be two

    assert calls[-1].get(timeout=DEADLINE) == 42
    wait_until(lambda: all(result.ready() for result in calls), "each caller has an answer")
    assert effect_of(label) == 42
    skipped = sum(result.state == states.REVOKED for result in calls)
    assert skipped + len(history.runs(label)) == 42
    assert skipped >= (41 if is_one_burst else 1)


@on_pools("gevent")
def test_a_steady_stream_of_calls_does_not_starve_the_task(worker, history, label):
    open_gate(label)
    numbers, calls = count(1), []

    def call_and_look():
        time.sleep(0.05)  # a pace that a busy worker keeps up with
        options = {"countdown": 0.25, "queue": worker.worker_queue}
        calls.append(debounced.apply_async((label, next(numbers)), **options))
        return history.runs(label)

    wait_until(call_and_look, "a call has run")

    wait_until(lambda: all(result.ready() for result in calls), "each caller has an answer")
    assert effect_of(label) == len(calls)


def test_under_rerun_a_delayed_call_is_not_superseded_by_one_that_is_not_due_yet(worker, label):
    open_gate(label)
    first = update.apply_async((label, 1), countdown=0.5, queue=worker.worker_queue)
    second = update.apply_async((label, 2), countdown=1.5, queue=worker.worker_queue)

    assert second.get(timeout=DEADLINE) == 2
    assert "left to the newer" not in str(first.get(timeout=DEADLINE, propagate=False))
