"""The lease of a manual lock, and how a Django transaction and later code share that."""

from __future__ import annotations

import os
from concurrent.futures import Future
from typing import Any

from ..locking.lease import LeaseView
from ..locking.store_lease import StoreLease
from ..locking.stores.terms import terms_in
from ..text.loggers import get_logger
from .events import Origin, log_fields
from .locks import AppLocks, Hold
from .manual_wait import AsyncCalls

logger = get_logger(__name__)


class ManualLease(LeaseView):
    """A manual lock that was acquired; renewed until :meth:`release`.

    If the program drops this object without a release, the renewal thread releases the lock later,
    with a warning.

    Attributes:
        shares: Empty, unless the lock's block has ended in a transaction: see :class:`Share`.
    """

    def __init__(self, origin: Origin, locks: AppLocks, lease: StoreLease, waited: float) -> None:
        """Start to renew the lock, and send ``lock_acquired`` with the seconds waited."""
        self._lease = lease
        self._locks = locks
        self.shares: set[object] = set()
        self._hold = Hold(locks, lease, self, origin, on_lost=lambda: _report_loss(lease))
        locks.start_renewing(self._hold)
        self._hold.announce(waited)

    @property
    def limit(self) -> int:
        """How many may hold the lock at once."""
        return terms_in(self._hold.lease.request.owner_token).limit

    def release(self) -> bool:
        """Release the lock. In a child that was forked since, do nothing: it is the parent's lock.

        Returns:
            Whether this call freed the lock. False also means that it had been lost.

        Raises:
            StoreError: The store did not answer. A thread keeps trying.
        """
        if self._hold.lease.pid != os.getpid():
            return False
        return self._hold.end()

    def _start_release(self) -> Future[bool]:
        if self._hold.lease.pid != os.getpid():
            return super()._start_release()  # a forked child lacks the threads of its parent
        # Its holder may move on before a thread is free, and must not re-enter this lease then.
        self._locks.forget(self._hold)
        return self._locks.part(AsyncCalls).releasing.submit(self.release)


class Share(LeaseView):
    """One of several claims on a manual lock, which is released with the last of them.

    A transaction has one if the lock's block has ended in it. Code that acquires the lock after
    that is not inside the block, and may need it beyond the commit, so it gets another one.
    """

    _lease: ManualLease

    def __init__(self, lease: ManualLease) -> None:
        super().__init__(lease)
        # Not this object itself: with that cycle, a share that is dropped would keep the lock.
        self._name = object()
        lease.shares.add(self._name)

    def release(self) -> bool:
        """Give this claim up. Returns whether that has freed the lock."""
        self._lease.shares.discard(self._name)
        return not self._lease.shares and self._lease.release()


def _report_loss(lease: StoreLease) -> None:
    logger.warning(
        "The manual lock %s (fencing token %d) was lost before it was released. Another task or "
        "process may hold it now. Check the data that both have written",
        lease.key,
        lease.fencing_token,
        extra=manual_log_fields(lease.key),
    )


def manual_log_fields(key: str) -> dict[str, Any]:
    """The ``extra`` fields of a log record about a manual lock, which is no run."""
    return log_fields(task_name="", task_id="", lock_key=key)
