"""Redis comes back with an older snapshot: who has ended by then keeps nobody out."""

from __future__ import annotations

import pytest

from patience import patient
from scope_tasks import bound_to, hold_once_in_line, return_at_once
from waiting import DEADLINE, wait_until
from worker_app import open_gate

#: Seconds until a call is due whose reservation the snapshot has.
SOON = 2.0


@pytest.fixture
def worker(start_worker, private_server):
    return start_worker(pool="threads", singleton_store_url=patient(private_server.url()))


@pytest.fixture
def new_task(new_app, private_server):
    def new_task(task, **options):
        return bound_to(new_app(singleton_store_url=patient(private_server.url())), task, **options)

    return new_task


def save(server):
    with server.client() as client:
        client.save()


def publish_again(task, label, send):
    return task.apply_async((label,), **send).get(timeout=DEADLINE)


def publish_in_any_case(task, label, send):
    return task.apply_async((label,), task_id=f"own-{label}", **send).get(timeout=DEADLINE)


def lock_manually(task, label, send):
    with task.lock(label):
        return True


@pytest.mark.parametrize("is_stored", [True, False], ids=["", "nothing is stored"])
@pytest.mark.parametrize("again", [publish_again, publish_in_any_case, lock_manually])
def test_what_was_reserved_for_a_run_that_has_ended_is_free(
    worker, private_server, new_task, history, label, again, is_stored
):
    # Where nothing is stored, it lives one ttl more.
    ttl = 30.0 if is_stored else 1.0
    task = new_task(return_at_once, ignore_result=not is_stored, lock_ttl=ttl)
    send = {"queue": worker.worker_queue}
    task.apply_async((label,), countdown=SOON, **send)
    save(private_server)
    history.wait_for_ends(label)

    private_server.restart()

    if is_stored:
        assert again(task, label, send)
    else:
        wait_until(lambda: not task.apply_async((label,), **send).is_duplicate, "it runs again")


def test_who_waits_in_line_does_not_wait_for_a_run_that_has_ended(
    worker, private_server, new_task, history, label
):
    # Given a run whose reservation the snapshot has, and one that waits for it
    task, send = new_task(hold_once_in_line), {"queue": worker.worker_queue}
    first = task.apply_async((label,), countdown=SOON, **send)
    save(private_server)
    history.wait_for_starts(label)
    second = task.apply_async((label,), task_id=f"own-{label}", **send)
    worker.wait_for_log(f"[{second.id}] is waiting in line")

    # When the first one ends, and Redis does not learn of it
    private_server.kill()
    open_gate(label)
    assert first.get(timeout=DEADLINE) == label
    private_server.restart()

    # Then the second one has its turn, long before the reservation is over
    assert second.get(timeout=DEADLINE) == label


def test_results_that_were_lost_as_well_do_not_block_a_call(
    start_worker, private_server, new_app, history, label
):
    """By default, locks live in the Redis of the results. The broker is another one."""
    settings = {"result_backend": private_server.url(1), "singleton_store_url": None}
    worker = start_worker(pool="threads", **settings)
    task = bound_to(new_app(**settings), return_at_once, lock_ttl=1.0)
    send = {"queue": worker.worker_queue}
    task.apply_async((label,), countdown=SOON, **send)
    save(private_server)
    history.wait_for_ends(label)

    private_server.restart()

    wait_until(lambda: not task.apply_async((label,), **send).is_duplicate, "it runs again")
