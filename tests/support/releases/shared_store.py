"""A store in memory that passes for one which all processes share, as the command line asks for."""

from __future__ import annotations

from celery_singleton_lock.locking.stores.memory import MemoryStore


class SharedStore(MemoryStore):
    """Named by ``singleton_store_url = "support.releases.shared_store.SharedStore://"``."""

    is_shared_between_processes = True

    @classmethod
    def from_url(cls, url: str) -> SharedStore:
        return cls()
