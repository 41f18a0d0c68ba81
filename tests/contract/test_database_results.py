"""What a database says of a run: it keeps dates without their time zone."""

from __future__ import annotations

import time

import pytest
from celery import Celery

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
