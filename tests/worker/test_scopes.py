"""Reservations with real workers: from the publish to the start, and every way to miss it."""

from __future__ import annotations

import os
import signal

import celery
import psutil
import pytest
from celery import group, states
from celery.exceptions import TaskRevokedError
from kombu.exceptions import OperationalError

from celery_singleton_lock import DuplicateTaskError, LockHeldError
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.locking.keys import first_call_key, key_digest, queued_key
from celery_singleton_lock.locking.stores.base import Claimant
from celery_singleton_lock.messages.headers import RESERVED
from celery_singleton_lock.publishing import revoked
from redis_server import RedisServer
from support.apps.worker_app import LOCK_KEYS, open_gate
from support.asking import command
from support.patience import patient
from support.reserving import reserve_as_before
from support.started.fault_proxy import FaultProxy
from support.started.wiretap import wiretap
from support.tasks.held_messages import held_queue, pass_on
from support.tasks.scope_tasks import (
    REFUSE_ONCE,
    bound_to,
    hold_once,
    hold_once_late,
    hold_once_to_the_end,
    hold_one_ahead,
    hold_one_ahead_impatiently,
    retry_after_gate,
    retry_and_go_on,
    retry_elsewhere,
    retry_once_much_later,
    retry_one_ahead,
    return_at_once,
)
from support.waiting import DEADLINE, wait_until
from support.worker.tiers import QUICK, SLOW


def arguments_of(task, label):
    parameters = task._singleton_options.parameters
    return label, *[None] * (len(parameters.names) - len(parameters.defaults) - 1)


def key_of(task, label):
    return task._singleton_options.key("singleton:", (label,), {})


@pytest.fixture
def is_free(label):
    """Whether nothing is reserved or held for the label any more."""

    def is_free(task, label=label):
        return lambda: task.holder(*arguments_of(task, label)) is None

    return is_free


@pytest.fixture
def publish(worker, label):
    def publish(task, *args, **options):
        return task.apply_async((label, *args), queue=worker.worker_queue, **options)

    return publish


@pytest.fixture
def broker_proxy():
    with RedisServer() as server:
        proxy = FaultProxy(server.port)
        yield proxy
        proxy.stop()


# the plain life of a reservation -----------------------------------------------------------------


@QUICK
def test_a_duplicate_gets_the_outcome_of_the_first_call(publish, history, label):
    first = publish(hold_once)
    history.wait_for_starts(label)

    second = publish(hold_once)
    open_gate(label)

    assert second.is_duplicate
    assert second.holder.task_id == first.id
    assert second.holder.fencing_token > 0
    assert second.get(timeout=DEADLINE) == label
    assert len(history.runs(label)) == 1


@pytest.mark.parametrize(
    "pool",
    [
        "prefork",
        *(
            pytest.param(pool, marks=[SLOW, pytest.mark.by_version])
            for pool in ("threads", "gevent")
        ),
    ],
)
def test_consecutive_calls_that_each_wait_for_their_result_are_not_duplicates(
    start_worker, label, pool
):
    # On a busy machine, the run before may take more than a second to release its lock.
    worker = start_worker(
        pool=pool, concurrency=2, patched={"body.conflict.MAX_BLOCKING_WAIT": DEADLINE}
    )
    results = []
    for _ in range(10):
        results.append(return_at_once.apply_async((label,), queue=worker.worker_queue))
        results[-1].get(timeout=DEADLINE)

    assert not any(result.is_duplicate for result in results)
    assert len({result.get() for result in results}) == 10


@QUICK
def test_one_call_runs_one_waits_and_the_others_are_duplicates_of_the_waiting_one(
    worker, publish, history, label
):
    first = publish(hold_one_ahead)
    history.wait_for_starts(label)

    second = publish(hold_one_ahead)
    others = [publish(hold_one_ahead) for _ in range(3)]

    assert not second.is_duplicate
    assert {result.holder.task_id for result in others} == {second.id}
    worker.wait_for_log(f"[{second.id}] is waiting in line")
    assert publish(hold_one_ahead).holder.task_id == second.id, "it stays reserved while it waits"
    open_gate(label)
    assert [first.get(timeout=DEADLINE), second.get(timeout=DEADLINE)] == [label] * 2
    assert {run.task_id for run in history.runs(label)} == {first.id, second.id}


# retries and dead children -----------------------------------------------------------------------


def test_a_call_between_two_attempts_of_a_retrying_task_is_a_duplicate(
    worker, publish, history, label, is_free
):
    first = publish(retry_after_gate)
    wait_until(lambda: first.state == states.RETRY, "it waits for its retry")

    second = publish(retry_after_gate)

    assert second.is_duplicate
    assert second.holder.task_id == first.id
    pass_on(label, worker)
    assert second.get(timeout=DEADLINE) == label
    assert [run.retries for run in history.runs(label)] == [0, 1]
    wait_until(is_free(retry_after_gate), "nothing is left")


def test_a_waiting_retry_is_not_the_one_queued_call(worker, publish, history, label, is_free):
    first = publish(retry_one_ahead)
    wait_until(lambda: first.state == states.RETRY, "it waits for its retry")

    second = publish(retry_one_ahead)

    assert not second.is_duplicate
    pass_on(label, worker, count=2)
    assert first.get(timeout=DEADLINE) == second.get(timeout=DEADLINE) == label
    assert {run.task_id for run in history.runs(label)} == {first.id, second.id}
    wait_until(is_free(retry_one_ahead), "nothing is left")


def test_a_retry_that_does_not_end_the_body_keeps_the_reservation_after_the_body_ends(
    publish, history, label, worker
):
    first = publish(retry_and_go_on)
    history.wait_for_starts(label)
    open_gate(label)
    wait_until(lambda: f"[{first.id}] succeeded" in worker.logs(), "the first attempt is over")

    second = publish(retry_and_go_on)

    assert second.holder.task_id == first.id
    pass_on(label, worker)
    history.wait_for_ends(label, count=2)


def test_a_killed_child_releases_the_reservation(publish, history, label, is_free):
    first = publish(hold_once)
    (run,) = history.wait_for_starts(label)

    os.kill(run.pid, signal.SIGKILL)

    wait_until(lambda: first.state == states.FAILURE, "Celery has noticed")
    wait_until(is_free(hold_once), "it is free")
    assert not publish(hold_once).is_duplicate


def test_a_killed_child_whose_message_is_redelivered_keeps_the_reservation(publish, history, label):
    first = publish(hold_once_late)
    (run,) = history.wait_for_starts(label)
    os.kill(run.pid, signal.SIGKILL)

    duplicates = [publish(hold_once_late)]
    history.wait_for_starts(label, count=2)
    duplicates.append(publish(hold_once_late))
    open_gate(label)

    assert {result.holder.task_id for result in duplicates} == {first.id}
    assert first.get(timeout=DEADLINE) == label


@pytest.mark.parametrize(
    "task", [pytest.param(options, id=name) for name, options in REFUSE_ONCE.items()]
)
def test_a_run_that_another_hook_refuses_releases_the_reservation(publish, is_free, task):
    publish(task)

    wait_until(is_free(task), "it is free")


def test_a_retry_with_other_arguments_reserves_the_new_lock_and_both_end_up_free(
    worker, publish, history, label, new_label, is_free
):
    other = new_label()
    first = publish(retry_elsewhere, other)
    history.wait_for_starts(label)
    wait_until(lambda: not is_free(retry_elsewhere, other)(), "the other is reserved")
    open_gate(label)
    pass_on(label, worker)

    history.wait_for_starts(other)
    for name in label, other:
        wait_until(is_free(retry_elsewhere, name), "it is free")
    assert first.get(timeout=DEADLINE) in (label, other)  # both of its attempts succeed


def test_a_run_that_exceeds_its_wait_timeout_releases_the_reservation(publish, history, label):
    publish(hold_one_ahead_impatiently)
    history.wait_for_starts(label)
    second = publish(hold_one_ahead_impatiently)

    with pytest.raises(LockHeldError):
        second.get(timeout=DEADLINE)

    key = queued_key(key_of(hold_one_ahead_impatiently, label))
    store = AppLocks.of(hold_one_ahead_impatiently.app).store
    wait_until(lambda: store.holder(key) is None, "nothing waits")


# runs that their worker stops --------------------------------------------------------------------

needs_requeue = pytest.mark.skipif(
    celery.VERSION < (5, 5), reason="Celery 5.4 takes a run that a shutdown has ended for done"
)


@needs_requeue
@pytest.mark.parametrize(
    "soft",
    [pytest.param(0.0, id="cold shutdown"), pytest.param(1.0, id="soft shutdown", marks=SLOW)],
)
def test_a_run_ended_by_a_shutdown_keeps_its_reservation(
    start_worker, history, label, is_free, soft
):
    worker = start_worker(worker_soft_shutdown_timeout=soft)
    send = {"queue": worker.worker_queue}
    first = hold_once_late.apply_async((label,), **send)
    history.wait_for_starts(label)

    worker.container.kill("SIGQUIT")
    worker.container.wait_for_exit()

    assert hold_once_late.apply_async((label,), **send).holder.task_id == first.id
    worker.container.start()
    history.wait_for_starts(label, count=2)
    open_gate(label)
    assert first.get(timeout=DEADLINE) == label
    wait_until(is_free(hold_once_late), "it is free")


@SLOW
def test_a_run_cancelled_by_a_lost_connection_keeps_its_reservation(
    start_worker, broker_server, new_app, history, label
):
    settings = {"broker_url": broker_server.url()}
    worker = start_worker(worker_cancel_long_running_tasks_on_connection_loss=True, **settings)
    task = bound_to(new_app(**settings), hold_once_late)
    first = task.apply_async((label,), queue=worker.worker_queue)
    (run,) = history.wait_for_starts(label)

    with broker_server.client() as client:  # not for long: Celery 5.7 ends if it is refused then
        client.client_kill_filter(_type="normal", skipme=True)
        client.client_kill_filter(_type="pubsub")
    wait_until(lambda: not psutil.pid_exists(run.pid), "its main process has seen the end")

    assert task.apply_async((label,), queue=worker.worker_queue).holder.task_id == first.id
    key, store = key_of(task, label), AppLocks.of(task.app).store
    open_gate(label)  # the broker delivers it again, at once or after its visibility timeout
    store.cancel(first_call_key(key, key_digest(key)), first.id)


@SLOW
@needs_requeue
def test_a_body_that_finishes_despite_a_cold_shutdown_leaves_no_reservation(
    start_worker, label, is_free
):
    worker = start_worker()
    hold_once_to_the_end.apply_async((label,), queue=worker.worker_queue)
    worker.wait_for_log("From here on the end is ignored")

    worker.container.kill("SIGQUIT")
    worker.wait_for_log("The end is ignored")
    open_gate(label)

    worker.container.wait_for_exit()
    wait_until(is_free(hold_once_to_the_end), "it is free")


# messages that are never run ---------------------------------------------------------------------


def test_revoking_a_call_or_a_retry_long_before_its_eta_releases_the_reservation(
    app, start_worker, is_free, label
):
    worker = start_worker()  # the messages stay with it until they are due
    send = {"queue": worker.worker_queue}
    for task, countdown, messages in [
        (hold_once, 600, 1),
        (hold_one_ahead, 600, 1),
        (retry_once_much_later, None, 2),
    ]:
        first = task.apply_async((label,), countdown=countdown, **send)
        received = f"[{first.id}] received"
        wait_until(lambda text=received, n=messages: worker.logs().count(text) == n, "it is there")
        assert task.apply_async((label,), **send).is_duplicate

        command(app, worker.hostname(), "revoke", task_id=first.id)

        wait_until(is_free(task), "it is free")
        if countdown:
            with pytest.raises(TaskRevokedError):
                first.get(timeout=DEADLINE)


@pytest.mark.parametrize("task", [hold_once, hold_one_ahead])
def test_a_message_that_is_revoked_before_it_arrives_releases_the_reservation(
    app, worker, label, is_free, task
):
    first = task.apply_async((label,), queue=held_queue(label))
    command(app, worker.hostname(), "revoke", task_id=first.id)

    pass_on(label, worker)

    wait_until(is_free(task), "it is free")


def test_an_expired_message_releases_the_reservation(publish, is_free):
    first = publish(hold_once, countdown=1.5, expires=1)

    with pytest.raises(TaskRevokedError):
        first.get(timeout=DEADLINE)
    wait_until(is_free(hold_once), "it is free")


def test_a_message_of_an_unregistered_task_releases_the_reservation(app, worker, label, is_free):
    key = key_of(hold_once, label)
    reserve_as_before(AppLocks.of(app).store, key, Claimant("gone", "publisher", 1), 60.0)

    app.send_task("gone", task_id="gone", queue=worker.worker_queue, headers={RESERVED: key})

    wait_until(is_free(hold_once), "it is free")


@pytest.fixture(params=[False, True], ids=["once", "with retries"])
def impatient_app(request, new_app, broker_proxy):
    """Publishes through a proxy, and soon gives up."""
    return new_app(
        broker_url=broker_proxy.url(),
        task_publish_retry=request.param,
        task_publish_retry_policy={"max_retries": 1, "interval_start": 0, "interval_step": 0},
    )


def test_a_publish_whose_broker_reply_is_lost_releases_the_reservation(
    impatient_app, broker_proxy, label, is_free
):
    task = bound_to(impatient_app, hold_once)
    broker_proxy.lose_replies(once=True, names={"LPUSH"})

    with pytest.raises(OperationalError):
        task.apply_async((label,), queue=f"nobodys-{label}")

    assert is_free(hold_once)()


# settled at start --------------------------------------------------------------------------------


def test_one_of_several_equal_group_members_runs_and_the_others_are_skipped(worker, history, label):
    members = group(hold_once.si(label).set(queue=worker.worker_queue) for _ in range(3))

    result = members.apply_async()
    history.wait_for_starts(label)
    wait_until(lambda: sum(member.ready() for member in result) == 2, "the others have an outcome")
    open_gate(label)

    outcomes = [member.get(timeout=DEADLINE, propagate=False) for member in result]
    assert outcomes.count(label) == 1
    assert sum(isinstance(outcome, DuplicateTaskError) for outcome in outcomes) == 2


def test_a_call_sent_with_send_task_passes_a_reserved_call(app, worker, label):
    first = hold_once.apply_async((label,), queue=held_queue(label))

    bypassing = app.send_task(hold_once.name, (label,), queue=worker.worker_queue)

    open_gate(label)
    assert bypassing.get(timeout=DEADLINE) == label
    pass_on(label, worker)
    assert first.get(timeout=DEADLINE) == label


def test_a_reservation_made_by_an_older_release_is_released_when_the_run_starts(
    app, worker, history, label
):
    for bucket in (0, 1):  # one is not the lock's own
        key = f"singleton:{{{bucket}}}:1:worker_app.older:{label}"
        task_id = f"{label}-{bucket}"
        reserve_as_before(AppLocks.of(app).store, key, Claimant(task_id, "publisher", 1), 60.0)

        result = return_at_once.apply_async(
            (f"{label}-{bucket}",),
            queue=worker.worker_queue,
            task_id=task_id,
            headers={RESERVED: key},
        )

        assert result.get(timeout=DEADLINE) == task_id
        assert AppLocks.of(app).store.holder(key) is None


# what it costs -----------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def tapped(launch):
    """A worker, the Redis that has only its locks, and the address of that."""
    with RedisServer() as server:
        url = patient(server.url())  # a late answer would be asked for again
        worker = launch(pool="solo", concurrency=1, singleton_store_url=url)
        worker.ready()
        yield worker, server, url
        worker.teardown()


@pytest.mark.parametrize("task", [hold_once, hold_one_ahead])
def test_a_reservation_adds_one_round_trip_to_the_publish_and_none_to_the_run(
    tapped, new_app, new_label, task
):
    worker, server, url = tapped
    bound = bound_to(new_app(singleton_store_url=url), task)
    send = {"queue": worker.worker_queue}
    warm, label = new_label(), new_label()
    open_gate(warm, label)
    bound.apply_async((warm,), **send).get(timeout=DEADLINE)
    with server.client() as client:
        wait_until(lambda: not client.keys(LOCK_KEYS), "what warmed it up is over")

    with wiretap(server) as tap:
        bound.apply_async((label,), **send).get(timeout=DEADLINE)
        wait_until(lambda: not tap.client.keys(LOCK_KEYS), "the lock is released")

    assert [command.words[0] for command in tap.commands] == ["EVALSHA"] * 3


def test_a_duplicate_costs_one_round_trip_and_leaves_no_message(
    tapped, new_app, history, label, monkeypatch
):
    worker, server, url = tapped
    app = new_app(singleton_store_url=url)
    task, send = bound_to(app, hold_once, lock_ttl=300.0), {"queue": worker.worker_queue}
    first = task.apply_async((label,), **send)
    history.wait_for_starts(label)
    monkeypatch.setattr(revoked, "READ_AGAIN_AFTER", DEADLINE)
    task.apply_async((label,), **send)  # the first of a storm also reads the record of revokes

    with wiretap(server) as tap:
        duplicates = [task.apply_async((label,), **send) for _ in range(30)]

    assert [command.words[0] for command in tap.without_renewals()] == ["EVALSHA"] * 30
    assert {result.id for result in duplicates} == {first.id}
    with app.connection_for_write() as connection:
        assert connection.default_channel.queue_declare(worker.worker_queue).message_count == 0
    open_gate(label)
    assert first.get(timeout=DEADLINE) == label
