"""R5: a run never loses to itself, nor to one whose body is over."""

from __future__ import annotations

import os
import signal
from uuid import uuid4

import pytest
from celery import chain, chord
from celery.app.trace import build_tracer
from celery.exceptions import MaxRetriesExceededError

from celery_singleton_lock import (
    DuplicateTaskError,
    KeyDerivationError,
    LockHeldError,
    lock_acquired,
    lock_released,
)
from celery_singleton_lock.messages.headers import HEADER
from support.apps.worker_app import (
    add,
    hold,
    leave_slowly,
    leave_slowly_in_turn,
    open_gate,
    retry_in_place_soon,
    retry_once,
    retry_when_passed_on,
    run,
    run_later,
    run_or_fail,
    ship,
    sort_and_retry,
)
from support.hearing import hearing
from support.tasks.ending_tasks import end_rarely
from support.tasks.held_messages import pass_on
from support.waiting import DEADLINE, wait_until
from support.worker.tiers import ORDER, QUICK
from timeline import overlaps


def deliver(task, *args, **request):
    """Run ``task`` as a worker does that gets such a message."""
    request.setdefault("id", str(uuid4()))
    trace = build_tracer(task.name, task, app=task.app)
    return trace(request["id"], args, {}, request)


def kept_for(client, key):
    """Seconds from the first attempt's start until the lock ends, by the store's clock."""
    now, since, left = client.pipeline().time().hget(key, "since_us").pttl(key).execute()
    return now[0] + now[1] / 1e6 + left / 1e3 - int(since) / 1e6


@pytest.fixture(scope="module")
def patient_worker(launch):
    """Its runs wait for a holder that is leaving however busy the machine is, not for a second."""
    worker = launch(concurrency=3, patched={"body.conflict.MAX_BLOCKING_WAIT": DEADLINE})
    yield worker
    worker.teardown()


@pytest.fixture
def patient_queue(patient_worker, new_log):
    new_log(patient_worker)
    return patient_worker.worker_queue


def test_the_next_call_after_get_runs_although_the_lock_is_not_released_yet(
    patient_queue, history, label
):
    for _ in range(3):
        assert leave_slowly.apply_async((label,), queue=patient_queue).get(timeout=DEADLINE)

    assert len(history.runs(label)) == 3
    assert overlaps(history.runs(label)) == 0


@ORDER  # each waits for at most a second for the release of the one before
def test_many_consecutive_calls_that_each_wait_for_their_result_all_run(
    worker, history, label, given
):
    for _ in range(given.calls_one_after_another):
        assert run.apply_async((label,), queue=worker.worker_queue).get(timeout=DEADLINE) == label

    assert len(history.runs(label)) == given.calls_one_after_another
    assert overlaps(history.runs(label)) == 0


@pytest.mark.parametrize("ignore_result", [False, pytest.param(True, marks=QUICK)])
def test_the_steps_of_a_chain_that_share_a_lock_all_run(
    patient_queue, history, label, ignore_result
):
    options = {"queue": patient_queue, "ignore_result": ignore_result}

    chain(leave_slowly.si(label).set(**options) for _ in range(3)).apply_async()

    assert overlaps(history.wait_for_ends(label, count=3)) == 0


def test_the_members_and_the_body_of_a_chord_that_share_a_lock_all_run(
    patient_queue, history, label
):
    members = [leave_slowly_in_turn.si(label).set(queue=patient_queue) for _ in range(3)]
    body = leave_slowly.si(label).set(queue=patient_queue)

    assert chord(members, body).apply_async().get(timeout=DEADLINE) == label
    assert len(history.runs(label)) == 4
    assert overlaps(history.runs(label)) == 0


@pytest.mark.parametrize("countdown", [0, 1])
def test_a_retry_runs_although_others_take_the_lock_in_between(
    worker, history, label, new_label, countdown
):
    # Given a run that will be retried, and others that have the lock from its end on
    result = retry_once.apply_async((label, countdown), queue=worker.worker_queue)
    history.wait_for_ends(label)
    others = [
        run_later.apply_async((label, number), queue=worker.worker_queue)
        for number in range(5 + 25 * countdown)
    ]

    # Then it waits for its turn as often as it has to, with the one retry that it has
    assert result.get(timeout=DEADLINE) == label
    assert [other.get(timeout=DEADLINE) for other in others] == list(range(len(others)))
    runs = history.runs(label)
    assert [run.retries for run in runs if run.task_id == result.id] == [0, 1]
    assert overlaps(runs) == 0


def test_only_one_of_two_waiting_copies_of_a_message_runs(worker, history, label):
    # Given a publish whose confirmation was lost, so that it was made twice
    holder = hold.apply_async((label,), queue=worker.worker_queue)
    history.wait_for_starts(label)
    task_id, message_id = str(uuid4()), uuid4().hex
    for _ in range(2):
        run_later.apply_async(
            (label, 1), task_id=task_id, message_id=message_id, queue=worker.worker_queue
        )
    wait_until(lambda: worker.logs().count(f"[{task_id}] is waiting in line") >= 2, "both wait")

    open_gate(label)

    wait_until(lambda: f"[{task_id}] has already succeeded" in worker.logs(), "the copy has ended")
    assert [run.task_id for run in history.runs(label)] == [holder.id, task_id]


def test_a_task_id_that_is_used_again_runs_again(worker, history, label):
    task_id = str(uuid4())
    for _ in range(2):
        result = run_later.apply_async((label, 1), task_id=task_id, queue=worker.worker_queue)
        history.wait_for_ends(label)
        assert result.get(timeout=DEADLINE) == 1

    assert len(history.wait_for_ends(label, count=2)) == 2


@pytest.mark.parametrize("state", ["PENDING", "FAILURE"])
def test_a_redelivered_copy_of_a_run_that_has_not_succeeded_runs(app, history, label, state):
    task_id = str(uuid4())
    if state == "FAILURE":
        run.backend.store_result(task_id, KeyError("first"), state)

    deliver(run, label, id=task_id, delivery_info={"redelivered": True})

    assert len(history.runs(label)) == 1


def test_a_copy_checks_for_a_stored_success_while_it_holds_the_lock(
    app, history, label, held_locks, monkeypatch
):
    # Given a first copy that succeeds while the second one asks for its lock
    state = {True: "SUCCESS", False: "STARTED"}
    monkeypatch.setattr(run.backend, "get_state", lambda task_id: state[bool(held_locks())])
    with hearing(app, lock_acquired, lock_released) as events:
        deliver(run, label, delivery_info={"redelivered": True})

    assert history.runs(label) == []
    assert held_locks() == []
    assert events == [], "no body had it"


def test_the_waiting_header_is_removed_once_a_run_has_its_lock(app, history, label):
    seen = []

    def note(sender, **_):
        seen.append(sender.request.headers)

    lock_acquired.connect(note)
    try:
        deliver(run, label, headers={HEADER: [1.0, 3, False], "mine": 1}, delivery_info={})
    finally:
        lock_acquired.disconnect(note)

    assert seen == [{"mine": 1}]


@pytest.mark.parametrize(
    ("how", "count"),
    [
        ("body: return", 1),
        ("body: raise", 1),
        ("body: Ignore", 1),
        ("body: Reject", 1),
        ("body: retry, once", 2),
        ("body: Reject to the queue, once", 2),
        ("before_start: raise", 0),
        ("body: raise; on_failure: raise", 1),
        ("after_return: raise", 1),
    ],
)
def test_the_minimum_hold_applies_however_the_run_ends(
    worker, lock_server, history, label, held_locks, how, count
):
    result = end_rarely.apply_async((label, how), queue=worker.worker_queue)
    if count:
        history.wait_for_ends(label, count=count)

    with lock_server.client() as client:
        (key,) = wait_until(held_locks, "the lock is taken")
        wait_until(lambda: client.hget(key, "owner_token") == "", "it is nobody's, and kept")
        kept = kept_for(client, key)
        with pytest.raises(LockHeldError) as caught:
            run_or_fail.apply_async((label,), queue=worker.worker_queue).get(timeout=DEADLINE)
        client.delete(key)

    assert caught.value.holder.task_id == result.id
    assert kept == pytest.approx(end_rarely.lock_min_hold_from_start, abs=0.1)
    tokens = [run.fencing_token for run in history.runs(label)]
    assert tokens == sorted(set(tokens))


@ORDER
def test_a_retry_that_arrives_after_its_kept_lock_has_expired_waits_its_turn(
    start_worker, worker, lock_server, history, label, held_locks
):
    # Given a retry that is promised its lock for its countdown of 5 s and one ttl of 1 s, and a
    # worker that does not get round to it
    retrying = start_worker(concurrency=1)
    result = retry_in_place_soon.apply_async((label,), queue=retrying.worker_queue)
    history.wait_for_ends(label)
    os.kill(retrying.container.process.pid, signal.SIGSTOP)
    with lock_server.client() as client:
        (key,) = held_locks()
        wait_until(lambda: client.hget(key, "owner_token") == "", "it is kept")
        assert kept_for(client, key) >= 6.0
    wait_until(lambda: not held_locks(), "the promise is over")

    # When somebody else has the lock by the time that it does
    other = hold.apply_async((label,), queue=worker.worker_queue)
    history.wait_for_starts(label, count=2)
    os.kill(retrying.container.process.pid, signal.SIGCONT)
    retrying.wait_for_log("was requeued:")
    open_gate(label)

    assert result.get(timeout=DEADLINE) == label
    runs = history.runs(label)
    assert [run.task_id for run in runs] == [result.id, other.id, result.id]
    assert overlaps(runs) == 0


def test_a_run_that_changes_its_arguments_keeps_its_lock_for_its_retry(worker, history, new_label):
    first, second = sorted([new_label(), new_label()])
    labels, send = [second, first], {"queue": worker.worker_queue}
    result = sort_and_retry.apply_async((labels,), **send)
    history.wait_for_ends(second)

    with pytest.raises(DuplicateTaskError) as caught:
        sort_and_retry.apply_async((labels,), **send).get(timeout=DEADLINE)

    assert caught.value.holder.task_id == result.id
    pass_on(second, worker)
    assert result.get(timeout=DEADLINE) == second


def test_a_step_without_a_lock_key_fails_and_the_one_before_it_does_not(worker, label):
    steps = [
        step.set(queue=worker.worker_queue) for step in (run.si(label), ship.s(), add.si(1, 2))
    ]

    last = chain(*steps).apply_async()

    with pytest.raises(KeyDerivationError):
        last.parent.get(timeout=DEADLINE)
    assert last.parent.parent.get(timeout=DEADLINE) == label


@QUICK
def test_no_other_run_starts_before_a_retry_that_holds_the_lock(worker, history, label, held_locks):
    result = retry_when_passed_on.apply_async((label,), queue=worker.worker_queue)
    history.wait_for_ends(label)

    with pytest.raises(LockHeldError) as caught:
        run_or_fail.apply_async((label,), queue=worker.worker_queue).get(timeout=DEADLINE)

    assert caught.value.holder.task_id == result.id
    pass_on(label, worker)
    # When the last retry is used up, the promise is withdrawn.
    with pytest.raises(MaxRetriesExceededError):
        result.get(timeout=DEADLINE)
    wait_until(lambda: not held_locks(), "the lock is gone")
    assert [run.retries for run in history.runs(label)] == [0, 1]
