"""With ``track_started``, STARTED means that the body runs."""

from __future__ import annotations

import pytest

from support.unit.another_run import another_holds
from support.unit.one_worker import OneWorker


@pytest.mark.parametrize("before", ["PENDING", "RETRY"])
def test_a_run_keeps_its_state_until_its_body_begins(store, before):
    worker = OneWorker(store, "wait", track_started=True)
    worker.app.backend.store_result("mine", KeyError() if before == "RETRY" else None, before)
    another_holds(worker.app, worker.key)

    assert (worker.receives("mine"), worker.state_of("mine")) == ("waits", before)
    store.release(worker.key, "theirs")
    worker.drains()

    assert worker.ran == [(0, "STARTED")]
    assert worker.task.track_started is True


@pytest.mark.parametrize(
    ("options", "state"),
    [
        ({}, "PENDING"),
        ({"track_started": True}, "STARTED"),
        ({"track_started": True, "ignore_result": True}, "PENDING"),
    ],
)
@pytest.mark.parametrize("is_enabled", [True, False])
def test_the_started_state_is_stored_exactly_when_celery_would_store_it(
    store, options, state, is_enabled
):
    worker = OneWorker(store, **options)
    worker.app.conf.singleton_enabled = is_enabled

    worker.receives("mine")

    assert worker.ran == [(0, state)]
