"""Which options let a task go on deck."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from celery import Celery

from celery_singleton_lock import SingletonTask
from celery_singleton_lock.worker.deck import SHORTEST_TTL, may_go_on_deck


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, True),
        ({"lock_ttl": SHORTEST_TTL}, True),
        ({"lock_ttl": SHORTEST_TTL - 0.1}, False),
        ({"on_conflict": "skip"}, False),
        ({"on_conflict": lambda conflict: "wait"}, False),
        ({"lock_limit": 2}, False),
        ({"lock_rate": "10/s", "lock_args": (), "lock_limit": 1}, False),
        ({"lock_min_hold_from_start": 1}, False),
        ({"lock_scope": "workflow"}, False),
    ],
)
def test_only_a_task_goes_that_waits_for_a_lock_which_each_run_releases(options, expected):
    settings = {"singleton_store_url": "memory://", "singleton_on_conflict": "wait"}
    with Celery(broker="memory://", set_as_current=False, changes=settings) as app:

        @app.task(base=SingletonTask, shared=False, **options)
        def order():
            pass

        lock_options = order._singleton_options
    request = SimpleNamespace(lock_options=lock_options, terms=lock_options.terms)

    assert may_go_on_deck(request, SimpleNamespace(has_deck=True)) is expected
