"""The store counts how often a message has started, for ``features/delivery_limit.py``."""

from __future__ import annotations

import pytest

from celery_singleton_lock.features.delivery_limit import count_start

pytestmark = pytest.mark.quick


def test_a_store_counts_each_start_of_a_run_once(store, let_time_pass):
    def starts(*owners, name="singleton:{7}:starts:1", seconds=60.0):
        return [count_start(store, name, owner, seconds) for owner in owners]

    assert starts("first", "second", "second", "third") == [1, 2, 2, 3]
    other = "singleton:{7}:starts:2"
    assert starts("first", name=other) == [1]
    assert starts("second", name=other, seconds=0.2) == [2]
    let_time_pass(0.3)
    assert starts("third", name=other) == [1]
