"""What a body sees of its lock: a lease, or a substitute if there is no lock."""

from __future__ import annotations

from abc import ABC, abstractmethod
from concurrent.futures import Future

from ..errors import LeaseLostError
from .threads import Threads, to_the_end


class Lease(ABC):
    """Your claim on a lock. It is renewed in the background until it is released.

    If this process is frozen for longer than the TTL less two seconds, another task can acquire the
    lock before ``is_lost`` becomes true. To protect your data from that, store ``fencing_token``
    with it. A lease cannot be pickled, so give a process pool only that number.
    """

    @property
    @abstractmethod
    def fencing_token(self) -> int:
        """A number that increases with each new lease of the lock.

        Store it with every write, and have your database reject writes with a lower one.
        """

    @property
    @abstractmethod
    def is_lost(self) -> bool:
        """Whether the lock has been lost, so that another task may hold it now.

        This is also True if the lock store has to be asked and is unreachable.
        """

    @abstractmethod
    def check(self) -> None:
        """Raise an error if the lock was lost. Call this before a step that cannot be undone.

        It rarely needs to contact the lock store, so it is cheap.

        Raises:
            LeaseLostError: The lock was lost or released, so another task may hold it.
        """

    @abstractmethod
    def release(self) -> bool:
        """Release the lock. Calling this again does nothing.

        Returns:
            True if this call released the lock, and False if it was already released or lost.

        Raises:
            StoreError: The lock store is unreachable. A thread keeps trying for one TTL.
        """

    async def release_async(self) -> bool:
        """:meth:`release` for async code. It releases the lock even if the caller is cancelled."""
        return await to_the_end(self._start_release())

    def _start_release(self) -> Future[bool]:
        return Threads().submit(self.release)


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
