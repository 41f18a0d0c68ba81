"""R1 and R4 on every pool: one body per lock key, for as long as it lives."""

from __future__ import annotations

import time

import pytest
from celery import states

from celery_singleton_lock import DuplicateTaskError
from support.apps.worker_app import hold, hold_beyond_ttl, open_gate, run
from support.waiting import DEADLINE, wait_until
from support.worker.lock_watch import wait_for_renewal
from support.worker.tiers import QUICK, SLOW, on_pools
from timeline import most_at_once, overlaps

OTHER_POOLS = ["threads", "solo", "gevent", "eventlet"]


@pytest.fixture
def second_worker(worker, shared_worker):
    """A worker with a free slot while ``worker`` runs one body: for solo, another one."""
    return shared_worker("solo", number=2) if "solo" in worker.hostname() else worker


@pytest.mark.by_version
@pytest.mark.parametrize(
    ("worker", "ttls"),
    [
        ("prefork", 1.3),
        *((pool, 0) for pool in OTHER_POOLS),
        *(pytest.param(pool, 1.3, marks=SLOW) for pool in OTHER_POOLS),
    ],
    indirect=["worker"],
)
def test_a_lock_is_renewed_and_all_duplicates_are_skipped_meanwhile(
    worker, second_worker, lock_server, history, label, ttls
):
    # Given a body whose lock has been renewed
    first = hold_beyond_ttl.apply_async((label,), queue=worker.worker_queue)
    (body,) = history.wait_for_starts(label)
    with lock_server.client() as client:
        wait_for_renewal(client, hold_beyond_ttl.lock(label).key)

    # When duplicates arrive, until it has run for so many ttls
    duplicates = []
    while len(duplicates) < 3 or time.monotonic() < body.start + ttls * hold_beyond_ttl.lock_ttl:
        duplicates.append(hold_beyond_ttl.apply_async((label,), queue=second_worker.worker_queue))
        time.sleep(0.3 * ttls)
    wait_until(
        lambda: all(result.ready() for result in duplicates) or len(history.runs(label)) > 1,
        "every duplicate is skipped, or one runs",
    )
    open_gate(label)
    history.wait_for_ends(label)

    # Then one body ran, and each duplicate learnt whose
    (body,) = history.runs(label)
    assert body.task_id == first.id
    assert body.end - body.start > ttls * hold_beyond_ttl.lock_ttl
    assert first.get(timeout=DEADLINE) == label
    assert {result.state for result in duplicates} == {states.REVOKED}
    assert {type(result.result) for result in duplicates} == {DuplicateTaskError}
    assert {result.result.holder.task_id for result in duplicates} == {first.id}
    assert {result.result.holder.pid for result in duplicates} == {body.pid}
    assert {result.result.holder.worker for result in duplicates} == {worker.hostname()}


@on_pools(*OTHER_POOLS, prefork=QUICK)
def test_runs_that_come_one_after_the_other_all_run_and_their_fencing_tokens_grow(
    worker, history, label, held_locks
):
    for _ in range(5):
        assert run.apply_async((label,), queue=worker.worker_queue).get(timeout=DEADLINE) == label
        wait_until(lambda: not held_locks(), "the lock is released")

    runs = history.runs(label)
    tokens = [run.fencing_token for run in runs]
    assert len(runs) == 5
    assert overlaps(runs) == 0
    assert tokens == sorted(set(tokens))
    assert tokens[0] > 0


@on_pools(*OTHER_POOLS)
def test_runs_with_different_keys_run_side_by_side(worker, second_worker, history, new_label):
    slots = [worker, second_worker] if second_worker is not worker else [worker] * 4
    labels = [new_label() for _ in slots]

    results = [
        hold.apply_async((label,), queue=slot.worker_queue)
        for label, slot in zip(labels, slots, strict=True)
    ]
    # All start although none can end
    history.wait_for_starts(*labels, count=len(slots))
    open_gate(*labels)

    assert [result.get(timeout=DEADLINE) for result in results] == labels
    assert most_at_once(history.runs(*labels)) == len(slots)
