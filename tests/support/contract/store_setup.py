"""The parameters of the fixture ``store_setup``, and what it yields."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import pytest

from celery_singleton_lock.locking.stores.redis import RedisStore


def _at_night(*kinds: str) -> list[object]:
    return [pytest.param(kind, marks=pytest.mark.nightly(part="failovers")) for kind in kinds]


STORE_KINDS = ("memory", "redis", *_at_night("limited", "cluster", "shards", "tls", "sentinel"))
#: For tests of whole calls. Each store runs the same scripts, and only an ACL or a cluster can
#: refuse the commands and keys of a call. The tests of the store's own methods cover the rest.
KINDS_FOR_CALLS = ("memory", *_at_night("limited", "cluster"))


class StoreSetup(NamedTuple):
    """A store, and what tests do to it."""

    store: RedisStore
    let_time_pass: Callable[[float], None]
    lose_data: Callable[[], object]
