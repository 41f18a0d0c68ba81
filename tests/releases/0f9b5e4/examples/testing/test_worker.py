"""A worker in a thread. All helpers work with it, but countdowns take real time.

It takes seconds to stop, so the tests share it. It then starts before ``singleton_eager`` applies,
and needs its own settings.
"""

import pytest
from celery.contrib.testing.worker import start_worker
from shop import app, place_order

from celery_singleton_lock.testing import settings


@pytest.fixture(scope="module")
def worker():
    with (
        settings(
            app,
            broker_url="memory://",
            result_backend="cache+memory://",
            singleton_store_url="memory://",
        ),
        start_worker(app, perform_ping_check=False),
    ):
        yield


def test_with_a_worker(worker):
    with settings(app, task_always_eager=False):
        assert place_order.delay(7).get(timeout=10) == "placed"
