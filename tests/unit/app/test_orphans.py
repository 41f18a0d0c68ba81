"""What is kept for a run that has ended, as a Redis with an older snapshot has it."""

from __future__ import annotations

import pytest
from celery import Celery, states

from celery_singleton_lock import SingletonTask
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.app.orphans import release_if_orphaned
from celery_singleton_lock.locking.stores.base import Claimant, LockRequest
from celery_singleton_lock.locking.stores.memory import MemoryStore

KEY, TTL = "singleton:{7}:1:report:42", 30.0


class RestartedStore(MemoryStore):
    """Says for how long it has been up again."""

    up_for = None

    def outlived(self, key, since):
        return self.up_for


@pytest.fixture
def report():
    app = Celery("shop", set_as_current=False, broker="memory://", backend="cache+memory://")
    app.conf.singleton_store_url = "memory://"
    AppLocks.of(app).store = RestartedStore()

    @app.task(base=SingletonTask, shared=False, lock_ttl=TTL)
    def report():
        """Never runs."""

    return app.tasks[report.name]


@pytest.mark.parametrize(
    ("state", "up_for", "is_released"),
    [
        (states.SUCCESS, None, False),  # it is no older than the server: a retry may come
        (states.SUCCESS, 0.0, True),
        (states.FAILURE, 1.0, True),
        (states.REVOKED, 1.0, True),
        (states.RETRY, 9999.0, False),
        (states.PENDING, 9999.0, False),
    ],
)
def test_a_lock_kept_for_a_run_is_released_if_that_run_has_ended(
    report, state, up_for, is_released
):
    store = AppLocks.of(report.app).store
    store.acquire(LockRequest(KEY, "a", TTL, Claimant("theirs", "web", 7)))
    store.hold(KEY, "a", 3600.0)
    store.release(KEY, "a")
    report.backend.store_result("theirs", None, state)
    store.up_for = up_for

    refusal = store.acquire(LockRequest(KEY, "b", TTL, Claimant("ours", "web", 8)))

    assert release_if_orphaned(report, report._singleton_options, KEY, refusal) is is_released
    assert (store.holder(KEY) is None) is is_released
