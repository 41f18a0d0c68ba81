"""What is kept for a run that has ended, as a Redis with an older snapshot has it."""

from __future__ import annotations

import pytest
from celery import Celery, states

from celery_singleton_lock import SingletonTask
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.app.orphans import KeptLock, release_if_orphaned
from celery_singleton_lock.locking.stores.base import Claimant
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
    ("state", "is_stored", "up_for", "is_released"),
    [
        (states.SUCCESS, True, None, False),  # it is no older than the server: a retry may come
        (states.SUCCESS, True, 0.0, True),
        (states.PENDING, False, 0.0, False),  # its data may come from another server
        (states.SUCCESS, True, 1.0, True),
        (states.FAILURE, True, 1.0, True),
        (states.REVOKED, True, 1.0, True),
        (states.RETRY, True, 9999.0, False),
        (states.PENDING, True, 9999.0, False),
        (states.PENDING, False, TTL - 1, False),  # nobody can know, so it has one ttl
        (states.PENDING, False, TTL + 1, True),
    ],
)
def test_a_lock_kept_for_a_run_is_released_if_that_run_has_ended(
    report, state, is_stored, up_for, is_released
):
    locks, options = AppLocks.of(report.app), report._singleton_options
    holder = locks.store.reserve(KEY, Claimant("theirs", "web", 7), 3600.0).holder
    report.backend.store_result("theirs", None, state)
    locks.store.up_for = up_for

    kept = KeptLock(KEY, holder, holder.since, is_stored)

    assert release_if_orphaned(locks, report, options, kept) is is_released
    assert (locks.store.holder(KEY) is None) is is_released
