from __future__ import annotations

from uuid import uuid4

import pytest
from pytest_celery import CeleryTestSetup

from worker_app import hold


def test_a_setup_of_pytest_celery_runs_on_local_processes(celery_setup: CeleryTestSetup):
    assert celery_setup.ready(ping=True, control=True)

    worker = celery_setup.worker
    processes = worker.get_running_processes_info(["pid"])
    assert worker.container.process.pid in [process["pid"] for process in processes]

    # When the worker is killed, and started again
    worker.kill()
    assert worker.container.status == "exited"
    worker.restart()

    assert celery_setup.ready(ping=True)


@pytest.fixture
def no_lock_afterwards(held_locks):
    """Looks after the test's workers are killed, if the test asks for this fixture first."""
    yield
    assert not held_locks()


def test_a_worker_that_is_killed_after_its_test_leaves_no_lock_to_the_next(
    no_lock_afterwards, start_worker, history, held_locks
):
    label = uuid4().hex  # the fixture of that name would let the run end
    hold.apply_async((label,), queue=start_worker(pool="threads").worker_queue)

    history.wait_for_starts(label)

    assert held_locks()
