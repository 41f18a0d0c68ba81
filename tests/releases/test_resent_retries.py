"""A retry that today's code has sent again starts once, on a worker of either release."""

from __future__ import annotations

from contextlib import closing

import pytest

from celery_singleton_lock.locking.stores import store_from_url
from celery_singleton_lock.locking.stores.base import Claimant, LockRequest, Reserved
from celery_singleton_lock.locking.stores.calls import QueuedCall
from support.patience import patient
from support.releases.released_store import ReleasedStore

LOCK = "singleton:{7}:1:report:42"
RETRY = Claimant("its id", "worker", 1, "c1")


@pytest.fixture
def stores(release, redis_server):
    url = patient(redis_server.url())
    with (
        closing(store_from_url(url, "the test")) as new,
        closing(ReleasedStore(release, url)) as old,
        redis_server.client() as client,
    ):
        yield {"new": new, "old": old}
        client.flushdb()


@pytest.mark.parametrize("uncounted", [0, 1, 2])
@pytest.mark.parametrize("second", ["old", "new"])
@pytest.mark.parametrize("first", ["old", "new"])
def test_even_if_its_task_has_lowered_celerys_count(stores, first, second, uncounted):
    queued = QueuedCall.of(LOCK, RETRY.call, has_queued_key=True)
    queued.attempt, queued.uncounted = 2, uncounted
    stores["new"].reserve(LOCK, RETRY, queued)
    stores["new"].make_overdue(queued.key, RETRY.task_id)
    duplicate = QueuedCall.of(LOCK, RETRY.call, has_queued_key=True)
    assert stores["new"].reserve(LOCK, RETRY._replace(task_id="other"), duplicate).is_to_be_resent

    def ask(worker, message):
        attempt = 2 - uncounted if worker == "old" else 2  # that one knows only Celery's count
        reserved = Reserved(queued.key, 60.0, attempt, message)
        return stores[worker].acquire(LockRequest(LOCK, message, 60.0, RETRY, reserved=reserved))

    assert ask(first, "original").is_acquired
    assert ask(second, "copy").is_spare
