"""What a body sees of its lock: a lease, or a substitute if there is no lock."""

from __future__ import annotations

from abc import ABC, abstractmethod

from ..errors import LeaseLostError


class Lease(ABC):
    """A run's claim on its lock, renewed until it is released.

    If this process is paused for longer than two thirds of the ttl, another run can get the lock
    before ``is_lost`` is true. To protect data from that, store ``fencing_token`` with it.
    """

    @property
    @abstractmethod
    def fencing_token(self) -> int:
        """A number that is higher for each new lease of the lock.

        Store it with every write, and let your database refuse a lower one than it has.
        """

    @property
    @abstractmethod
    def is_lost(self) -> bool:
        """Whether the lock was lost, so that another run may have it now.

        If the store has to be asked and does not answer, this is True.
        """

    @abstractmethod
    def check(self) -> None:
        """Raise an error if the lock was lost. Call this before something that cannot be undone.

        It rarely asks the store, so it costs next to nothing.

        Raises:
            LeaseLostError: The lock was lost or released, so another run may have it.
        """

    @abstractmethod
    def release(self) -> bool:
        """Release the lock. Does nothing the second time.

        Returns:
            Whether this call has released the lock. False also means that it was lost before.

        Raises:
            StoreError: The store did not answer. The lock expires.
        """


class NullLease(Lease):
    """Stands for a lease where there is no lock, so that a body can be called without one."""

    fencing_token = 0
    is_lost = False

    def check(self) -> None:
        """Do nothing: there is no lock to lose."""

    def release(self) -> bool:
        """Return False: there is no lock to release."""
        return False


class LeaseView(Lease):
    """Wraps another lease. Subclasses decide what :meth:`release` does.

    Args:
        lease: The lease to wrap.
    """

    def __init__(self, lease: Lease) -> None:
        self._lease = lease

    @property
    def fencing_token(self) -> int:
        """The fencing token of the lease."""
        return self._lease.fencing_token

    @property
    def is_lost(self) -> bool:
        """Whether the lease is lost."""
        return self._lease.is_lost

    def check(self) -> None:
        """Raise ``LeaseLostError`` if the wrapped lease was lost or released."""
        self._lease.check()


class NestedLease(LeaseView):
    """What a nested call sees of a lock that the code around it holds already."""

    def release(self) -> bool:
        """Return False: the code that took the lock releases it."""
        return False


class UncertainLease(Lease):
    """Stands for a lease that cannot be found, and behaves like a lost one.

    For example, code in a thread asks for the lease of a task while a run of that task is in
    progress. The run's body may have started the thread, or not.

    Args:
        task_name: The task whose lease was asked for.

    Attributes:
        fencing_token: Lower than every real one, so a database that compares refuses the write.
    """

    fencing_token = -1
    is_lost = True

    def __init__(self, task_name: str) -> None:
        self._task_name = task_name

    def check(self) -> None:
        """Raise an error that says how to get the lease.

        Raises:
            LeaseLostError: Always.
        """
        raise self._error()

    def release(self) -> bool:
        """Always raise ``LeaseLostError``: this thread does not know which lease to release."""
        raise self._error()

    def _error(self) -> LeaseLostError:
        return LeaseLostError(
            f"The lease of {self._task_name} is not available in this thread. The task is running "
            "in another thread, which may have started this one. Read `lease = self.lease` in the "
            "task's own code, and pass `lease` to the thread"
        )
