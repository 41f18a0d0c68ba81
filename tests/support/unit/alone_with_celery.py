"""Fixtures that keep what Celery has once in a process from linking one test to another."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from celery import Celery, _state
from celery.app import base
from celery.backends import cache


@pytest.fixture(autouse=True)
def no_results_of_other_tests() -> None:
    """All ``cache+memory://`` backends of a process are one."""
    cache._DUMMY_CLIENT_CACHE.clear()


@pytest.fixture(autouse=True)
def no_tasks_of_other_tests(request: pytest.FixtureRequest) -> Iterator[None]:
    """A new app gets only Celery's tasks, and the shared ones of this test's module or of its app.

    Celery would bind all shared tasks that pytest has imported, which takes longer than most tests.
    """
    wanted = {None, request.module.__name__, "support.apps.mixing_app"}

    def add_tasks(app: Celery) -> None:
        for add in set(_state._on_app_finalizers):
            cells = dict(zip(add.__code__.co_freevars, add.__closure__ or (), strict=True))
            body = cells["fun"].cell_contents if "fun" in cells else None
            if getattr(body, "__module__", None) in wanted:
                add(app)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(base, "_announce_app_finalized", add_tasks)
        yield
