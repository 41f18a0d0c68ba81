"""Redis comes back with an older snapshot: who has ended by then keeps nobody out."""

from __future__ import annotations

import pytest

from redis_server import RedisServer
from support.apps.worker_app import open_gate
from support.patience import patient
from support.tasks.held_messages import held_queue, pass_on
from support.tasks.scope_tasks import bound_to, hold_once_in_line, retry_after_gate, return_at_once
from support.waiting import DEADLINE, wait_until
from support.worker.tiers import SLOW


@pytest.fixture(scope="module")
def server():
    """The Redis with the locks, which these tests restart."""
    with RedisServer() as server:
        yield server


@pytest.fixture(scope="module")
def module_worker(launch, server):
    worker = launch(pool="threads", singleton_store_url=patient(server.url()))
    yield worker
    worker.teardown()


@pytest.fixture
def worker(module_worker, new_log):
    new_log(module_worker)
    return module_worker


@pytest.fixture
def new_task(new_app, server):
    def new_task(task, **options):
        return bound_to(new_app(singleton_store_url=patient(server.url())), task, **options)

    return new_task


def publish_into_snapshot(task, label, server, worker):
    """Have Redis save the reservation of a call, and only then let the worker have it."""
    result = task.apply_async((label,), queue=held_queue(label))
    with server.client() as client:
        client.save()
    pass_on(label, worker)
    return result


def publish_again(task, label, send):
    return task.apply_async((label,), **send).get(timeout=DEADLINE)


def publish_in_any_case(task, label, send):
    return task.apply_async((label,), task_id=f"own-{label}", **send).get(timeout=DEADLINE)


def lock_manually(task, label, send):
    with task.lock(label):
        return True


@pytest.mark.parametrize(
    "again",
    [publish_again, publish_in_any_case, lock_manually, pytest.param(None, id="nothing is stored")],
)
def test_a_reservation_restored_for_a_finished_run_does_not_block_new_calls(
    worker, server, new_task, label, again
):
    is_stored = again is not None
    # Where nothing is stored, it lives one ttl more.
    ttl = 30.0 if is_stored else 1.0
    task = new_task(return_at_once, ignore_result=not is_stored, lock_ttl=ttl)
    send = {"queue": worker.worker_queue}
    first = publish_into_snapshot(task, label, server, worker)
    worker.wait_for_log(f"[{first.id}] succeeded")

    server.restart()

    if is_stored:
        assert again(task, label, send)
    else:
        wait_until(lambda: not task.apply_async((label,), **send).is_duplicate, "it runs again")


def test_a_waiter_is_not_blocked_by_the_restored_lock_of_a_finished_run(
    worker, server, new_task, history, label
):
    # Given a run whose reservation the snapshot has, and one that waits for it
    task, send = new_task(hold_once_in_line), {"queue": worker.worker_queue}
    first = publish_into_snapshot(task, label, server, worker)
    history.wait_for_starts(label)
    second = task.apply_async((label,), task_id=f"own-{label}", **send)
    worker.wait_for_log(f"[{second.id}] is waiting in line")

    # When the first one ends, and Redis does not learn of it
    server.kill()
    open_gate(label)
    assert first.get(timeout=DEADLINE) == label
    server.restart()

    # Then the second one has its turn, long before the reservation is over
    assert second.get(timeout=DEADLINE) == label


@SLOW
def test_a_restored_reservation_does_not_block_calls_if_the_results_were_lost_too(
    start_worker, private_server, new_app, history, label
):
    """By default, locks live in the Redis of the results. The broker is another one."""
    settings = {"result_backend": private_server.url(1), "singleton_store_url": None}
    worker = start_worker(pool="threads", **settings)
    task = bound_to(new_app(**settings), return_at_once, lock_ttl=1.0)
    send = {"queue": worker.worker_queue}
    publish_into_snapshot(task, label, private_server, worker)
    history.wait_for_ends(label)

    private_server.restart()

    wait_until(lambda: not task.apply_async((label,), **send).is_duplicate, "it runs again")


@SLOW
def test_a_restored_lock_that_was_kept_for_a_finished_retry_expires(
    start_worker, private_server, new_app, label
):
    settings = {"singleton_store_url": private_server.url(), "singleton_lock_reservation_ttl": 15}
    worker = start_worker(pool="threads", **settings)
    task = bound_to(new_app(**settings), retry_after_gate)
    first = task.apply_async((label,), queue=worker.worker_queue)
    wait_until(lambda: task.holder(label).state == "kept", "its lock is kept for the retry")
    with private_server.client() as client:
        client.save()
    pass_on(label, worker)
    assert first.get(timeout=DEADLINE) == label

    private_server.restart()

    assert task.holder(label).state == "kept"
    with task.lock(label):  # waits for the expiry
        assert task.holder(label).task_id == ""
