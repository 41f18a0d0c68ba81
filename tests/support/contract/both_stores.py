"""Fixtures for test modules that run on both stores. They replace ``store`` of conftest.py."""

from __future__ import annotations

import pytest

from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.locking.stores import store_from_url
from celery_singleton_lock.locking.stores.memory import MemoryStore


@pytest.fixture(params=["memory", "redis"])
def store_by_real_clock(request, app, long_lines):
    """The store of ``app``, for the command line, which compares its clock with the store's."""
    if request.param == "memory":
        store = MemoryStore()
        store.is_shared_between_processes = True
    else:
        servers = request.getfixturevalue("redis_servers")
        servers.empty()
        store = store_from_url(servers.url, "the test")
    AppLocks.of(app).store = store
    yield store
    store.close()


@pytest.fixture
def store_and_clock(new_stopped_store):
    """A store whose time passes only in the test."""
    return new_stopped_store()


@pytest.fixture
def store_by_stopped_clock(store_and_clock):
    """The first of these."""
    return store_and_clock[0]


@pytest.fixture
def clock(store_and_clock):
    """The second of these."""
    return store_and_clock[1]
