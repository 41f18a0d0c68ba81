"""The parameters of the fixture ``store_setup``, and what it yields."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import pytest

from celery_singleton_lock.locking.stores.redis import RedisStore

STORE_KINDS = (
    "memory",
    "redis",
    *(
        pytest.param(name, marks=pytest.mark.nightly(part="failovers"))
        for name in ("limited", "cluster", "shards", "tls", "sentinel")
    ),
)


class StoreSetup(NamedTuple):
    """A store, and what tests do to it."""

    store: RedisStore
    let_time_pass: Callable[[float], None]
    lose_data: Callable[[], object]
