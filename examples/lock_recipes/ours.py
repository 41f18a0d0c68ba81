"""The lock of this package, in the shape of the recipes."""

from __future__ import annotations

import logging
import time
from contextlib import suppress
from functools import cache

import redis
from celery import Celery

from celery_singleton_lock import Lease, LockHeldError, StoreError, lock

from .recipes import TTL, Recipe
from .shop import Shop

# The package logs a warning for each failure, which the table already shows.
logging.getLogger("celery_singleton_lock").setLevel(logging.CRITICAL)

#: Seconds between two attempts while Redis hangs. After the first, they fail at once.
RETRY_PAUSE = 0.1


class Ours(Recipe):
    """``lock(app, name)``, as it would stand in a web view or a script."""

    _lease: Lease

    def __init__(self, client: redis.Redis, name: str) -> None:
        super().__init__(client, name)
        self._port = client.connection_pool.connection_kwargs["port"]

    @property
    def number(self) -> int:  # type: ignore[override]
        """The fencing token."""
        return self._lease.fencing_token

    def acquire(self) -> bool:
        return self.acquire_within(0)

    def acquire_within(self, seconds: float) -> bool:
        lease = self._ask_until_answered(seconds)
        if lease:
            self._lease = lease
        return lease is not None

    def _ask_until_answered(self, seconds: float) -> Lease | None:
        while True:
            try:
                return lock(_app(self._port), self.name).acquire(seconds)
            except StoreError:  # Redis did not answer, so nobody knows who has the lock: ask again
                time.sleep(RETRY_PAUSE)

    def release(self) -> None:
        self._lease.release()

    def extend(self) -> bool:
        """It is extended by itself; says whether it is still ours."""
        return not self._lease.is_lost

    def buy(self, shop: Shop, patience: float) -> None:
        # A buyer who times out gets an error, and so cannot buy without the lock.
        with suppress(LockHeldError), lock(_app(self._port, patience), self.name):
            shop.sell(shop.look())


@cache
def _app(port: int, patience: float = 60.0) -> Celery:
    app = Celery("recipes", set_as_current=False)
    app.conf.update(
        singleton_store_url=f"redis://127.0.0.1:{port}/0",
        singleton_lock_ttl=TTL,
        singleton_lock_wait_timeout=patience,
    )
    return app
