"""R4 where the store fails a run: what can be restored is, and whoever lost learns of it."""

from __future__ import annotations

from functools import partial

import pytest

from celery_singleton_lock import DuplicateTaskError, LeaseLostError
from support.apps.worker_app import (
    LOCK_KEYS,
    hold,
    hold_at_other_gate,
    hold_beyond_ttl,
    open_gate,
    stop_when_lost,
)
from support.asking import ask
from support.patience import patient
from support.waiting import DEADLINE, wait_until
from support.worker.tiers import QUICK, SLOW, on_pools
from timeline import overlaps


@on_pools("threads", "solo", "gevent", "eventlet", prefork=QUICK)
def test_a_body_that_lost_its_lease_is_aborted_if_the_task_asks_for_that(
    worker, lock_server, history, label, held_locks
):
    # Given a body that has its lease, and waits
    result = stop_when_lost.apply_async((label,), queue=worker.worker_queue)
    history.wait_for_starts(label)

    # When somebody deletes its lock
    with lock_server.client() as client:
        client.delete(*client.scan_iter(LOCK_KEYS))

    # Then it ends as an error, long before it would have ended by itself
    with pytest.raises(LeaseLostError):
        result.get(timeout=DEADLINE)
    history.wait_for_ends(label)
    assert result.state == "FAILURE"
    # And the slot that it ran in is as good as new
    open_gate(label)
    assert (
        stop_when_lost.apply_async((label,), queue=worker.worker_queue).get(timeout=DEADLINE)
        == label
    )


@pytest.mark.parametrize(
    "pool", ["prefork", pytest.param("threads", marks=[SLOW, pytest.mark.by_version])]
)
def test_a_lock_that_the_store_has_lost_is_restored_while_its_body_runs(
    start_worker, private_server, history, label, pool
):
    worker = start_worker(pool=pool, singleton_store_url=patient(private_server.url()))
    first = hold_beyond_ttl.apply_async((label,), queue=worker.worker_queue)
    (body,) = history.wait_for_starts(label)

    private_server.restart()  # empty
    worker.wait_for_log("Restored the lock")

    second = hold_beyond_ttl.apply_async((label,), queue=worker.worker_queue)
    with pytest.raises(DuplicateTaskError) as caught:
        second.get(timeout=DEADLINE)
    assert caught.value.holder.task_id == first.id
    assert caught.value.holder.fencing_token == body.fencing_token
    open_gate(label)
    assert first.get(timeout=DEADLINE) == label
    with private_server.client() as client:
        wait_until(lambda: not client.keys(LOCK_KEYS), "the lock is gone")
    assert "lost its lease" not in worker.logs()
    # The next one's number is higher although the store had lost its counter.
    assert hold_beyond_ttl.apply_async((label,), queue=worker.worker_queue).get(timeout=DEADLINE)
    tokens = [run.fencing_token for run in history.runs(label)]
    assert tokens == sorted(set(tokens))
    assert overlaps(history.runs(label)) == 0


def test_a_run_that_lost_its_lock_leaves_the_next_holder_alone(
    worker, lock_server, history, label, new_label
):
    # Given a run whose lock the store has lost, and another one that has taken it since
    gate = new_label()
    first = hold_at_other_gate.apply_async((label, gate), queue=worker.worker_queue)
    history.wait_for_starts(label)
    with lock_server.client() as client:
        client.delete(*client.scan_iter(LOCK_KEYS))
    second = hold.apply_async((label,), queue=worker.worker_queue)
    history.wait_for_starts(label, count=2)

    # When the first one ends
    open_gate(gate)
    assert first.get(timeout=DEADLINE) == label
    wait_until(lambda: f"[{first.id}] lost its lease" in worker.logs(), "the loss is logged")
    active = partial(ask, hold.app, worker.hostname(), "active")
    wait_until(lambda: first.id not in str(active()), "its worker knows that it has ended")

    # Then the lock is still the second one's
    third = hold.apply_async((label,), queue=worker.worker_queue)
    with pytest.raises(DuplicateTaskError) as caught:
        third.get(timeout=DEADLINE)
    assert caught.value.holder.task_id == second.id
