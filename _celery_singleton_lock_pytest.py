"""Fixtures and a marker for pytest, around ``celery_singleton_lock.testing``.

Pytest loads this module in every run wherever the package is installed. So the module is outside
the package, whose ``__init__`` loads Celery, and imports the package only inside fixtures.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

OFF = "singleton_off"


def pytest_addoption(pluginmanager: Any) -> None:
    """Keep pytest from rewriting the package's modules.

    Pytest rewrites the assertions of every package that has a plug-in. This package has none, so
    that would only make its import slower.
    """
    hook = getattr(pluginmanager, "rewrite_hook", None)
    getattr(hook, "_must_rewrite", set()).discard("celery_singleton_lock")


def pytest_configure(config: pytest.Config) -> None:
    """Register the marker."""
    config.addinivalue_line("markers", f"{OFF}: turn off all locking for this test")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: Any) -> None:
    """Give each marked test the fixture of the same name."""
    if item.get_closest_marker(OFF) and OFF not in item.fixturenames:
        item.fixturenames.insert(0, OFF)


@pytest.fixture
def singleton_app() -> Any:
    """The app that the singleton fixtures use: Celery's current app, unless you override this."""
    from celery import current_app

    return current_app._get_current_object()


@pytest.fixture
def singleton_locks(singleton_app: Any) -> Iterator[None]:
    """Store locks in memory, starting with none held. Tasks wait at most 5 s for a lock."""
    from celery_singleton_lock.testing import fresh_locks

    with fresh_locks(singleton_app):
        yield


@pytest.fixture
def singleton_eager(singleton_app: Any, singleton_locks: None) -> Iterator[None]:  # noqa: ARG001
    """Run tasks inside ``delay()``, without any server. A task that would wait fails at once."""
    from celery_singleton_lock.testing.staging import without_servers

    with without_servers(singleton_app):
        yield


@pytest.fixture
def singleton_off(singleton_app: Any) -> Iterator[None]:
    """Turn off all locking. ``@pytest.mark.singleton_off`` does the same."""
    from celery_singleton_lock.testing import settings

    with settings(singleton_app, singleton_enabled=False):
        yield
