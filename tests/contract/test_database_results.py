"""What a database says of a run: it keeps dates without their time zone."""

from __future__ import annotations

import time

import pytest
from celery import Celery
from kombu.exceptions import EncodeError

from celery_singleton_lock import SingletonTask
from celery_singleton_lock.callers.result_backend import has_succeeded


@pytest.fixture(scope="module")
def database(tmp_path_factory):
    """One for all: before Celery 5.5, only the first of a process gets its tables."""
    return f"db+sqlite:///{tmp_path_factory.mktemp('database')}/results"


@pytest.mark.parametrize("timezone", [None, "UTC", "Asia/Tokyo", "America/New_York"])
@pytest.mark.parametrize("enable_utc", [True, False])
def test_a_stored_success_counts_only_for_a_message_published_before_it(
    database, timezone, enable_utc
):
    app = Celery("shop", set_as_current=False, broker="memory://")
    app.conf.update(
        result_backend=database,
        singleton_store_url="memory://",
        timezone=timezone,
        enable_utc=enable_utc,
    )

    @app.task(base=SingletonTask, name="shop.buy", shared=False)
    def buy(number):
        """Never runs."""

    task_id = f"used again, {timezone}, {enable_utc}"
    buy.backend.store_result(task_id, 1, "SUCCESS")

    assert has_succeeded(buy, task_id, time.time() - 60)
    assert not has_succeeded(buy, task_id, time.time() + 60)


def test_a_result_that_cannot_be_pickled_is_not_tried_again(database):
    app = Celery("shop", set_as_current=False, broker="memory://", backend=database)
    app.conf.update(singleton_store_url="memory://", task_store_eager_result=True)

    @app.task(base=SingletonTask, lock_idempotency_key="order", shared=False)
    def buy(order):
        return lambda: order

    # After tries that have lasted until the deadline, it would be a BackendStoreError.
    assert isinstance(buy.AsyncResult(buy.apply((7,)).id).result, EncodeError)
