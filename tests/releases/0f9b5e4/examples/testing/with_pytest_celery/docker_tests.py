"""pytest-celery starts a broker, a result backend and workers in Docker.

Run this with ``pytest --noconftest docker_tests.py``, because the worker is another process, and
would not see locks that a fixture of ours keeps in memory.

- Choose Redis as the result backend, where the locks then are. By default, pytest-celery runs each
  test with every broker and backend that it has, and some of those pairs have no Redis.
- Install this package in the worker's image, because pytest-celery's own does not have it:
  https://pytest-celery.readthedocs.io/en/latest/userguide/examples/myworker.html

The package's own tests have no Docker, so they only import this file. They use the same fixtures
with local processes.
"""

import pytest
import tasks
from pytest_celery import CeleryBackendCluster


@pytest.fixture
def celery_backend_cluster(celery_redis_backend):
    cluster = CeleryBackendCluster(celery_redis_backend)
    yield cluster
    cluster.teardown()


@pytest.fixture
def default_worker_tasks(default_worker_tasks):
    return default_worker_tasks | {tasks}


def test_a_count_waits_for_the_lock(celery_setup):
    with tasks.count_stock.lock("anvil"):
        result = tasks.count_stock.delay("anvil")
        celery_setup.worker.assert_log_exists("was requeued")
        assert result.state == "PENDING"
    assert result.get(timeout=30) == 12
