"""Spares callers the timeout of a store that hangs, so that other tasks keep their slots (R13).

After one slow failure, no process of the worker asks that server for a new lock. A thread waits for
it instead. Renewals and releases are always sent, because a held lock depends on them.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import TypeVar

from ..errors import NO_ANSWER, StoreError
from ..locking.keys import bucket_keys, bucket_of
from ..locking.stores.base import LockStore
from ..mutexes import new_mutex
from .shared_memory import SharedMemory

#: Seconds from which a failure is slow. A server that refuses connections holds nobody up.
SLOW = 0.1
#: Seconds from one probe to the next at least.
PROBE_INTERVAL = 1.0
#: Seconds for which a server still counts as hanging if a probe is overdue. The process that sent
#: it may have exited.
GRACE = 10.0

Answer = TypeVar("Answer")


class Hangs:
    """Knows which servers of a store hang. In a cluster, the others are used as before."""

    def __init__(self, store: LockStore, key_prefix: str, shared: SharedMemory) -> None:
        self._store = store
        self._buckets = bucket_keys(key_prefix)
        self._shared = shared
        self._mutex = new_mutex()
        #: Each server that a thread of this process waits for → what to do when it answers.
        self._awaited: dict[str, list[Callable[[], object]]] = {}

    def call(self, key: str, operation: Callable[[], Answer]) -> Answer:
        """Return the result of ``operation``, which asks the store about this lock.

        Raises:
            StoreError: The operation has failed, or was not tried because the server hangs.
        """
        if self._shared.status.has_hung and self.is_hanging(key):
            message = f"The lock store {self._store} {NO_ANSWER} a moment ago, and still hangs"
            raise StoreError(message, is_unsent=True)
        asked_at = time.monotonic()
        try:
            return operation()
        except StoreError as error:
            seconds = time.monotonic() - asked_at
            if seconds >= SLOW and not error.is_refused:
                self._spare(key, seconds + GRACE)
                self.wait_in_thread(key)
            raise

    def is_hanging(self, key: str) -> bool:
        """Whether the server of this lock hangs. If so, a thread finds out when that ends."""
        if self._shared.status.hangs_until[bucket_of(key)] <= time.monotonic():
            return False
        self.wait_in_thread(key)
        return True

    def watch_all(self) -> None:
        """Wait for each server that hangs, in case the process that has noticed it exits."""
        for key in self._buckets:
            self.is_hanging(key)

    def wait_in_thread(self, key: str, *then: Callable[[], object]) -> None:
        """Have a thread wait until this lock's server no longer hangs, and then call ``then``."""
        server = self._store.server_of(key)
        with self._mutex:
            if server not in self._awaited:
                threading.Thread(
                    target=self._wait, args=(server, key), name="singleton-probe", daemon=True
                ).start()
            self._awaited.setdefault(server, []).extend(then)

    def _wait(self, server: str, key: str) -> None:
        pid = os.getpid()
        try:
            # With eventlet, a forked child has a copy of this greenlet.
            while os.getpid() == pid and (seconds := self._seconds_to_fail(key)) >= SLOW:
                self._spare(key, seconds + GRACE)
                time.sleep(max(0.0, PROBE_INTERVAL - seconds))
        finally:
            with self._mutex:
                jobs = self._awaited.pop(server, [])
        for job in jobs:
            with suppress(StoreError):  # the next one may still reach the store
                job()
        self._spare(key, 0.0)

    def _seconds_to_fail(self, key: str) -> float:
        """Probe with a renewal that changes nothing: like a lock, it needs the replicas too."""
        asked_at = time.monotonic()
        try:
            self._store.renew(key, "nobody", 1.0)
        except StoreError as error:
            if not error.is_refused:
                return time.monotonic() - asked_at
        return 0.0

    def _spare(self, key: str, seconds: float) -> None:
        """Set for how long the server of this lock is not asked."""
        status = self._shared.status
        status.has_hung = True
        until = time.monotonic() + seconds
        for other in (key, *self._buckets):
            if self._store.is_same_server(key, other):
                status.hangs_until[bucket_of(other)] = until
