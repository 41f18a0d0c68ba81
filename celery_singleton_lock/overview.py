"""All locks of an app, across its fleet: who has them, who waits, and what an operator may do."""

from __future__ import annotations

import getpass
import os
import socket
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

from .app.locks import AppLocks
from .errors import ConfigurationError, Holder
from .locking.stores.base import LockStatus, Seat, Waiter


class Locks:
    """The locks of an app that are not free, or that somebody waits for; made by :func:`locks`.

    ::

        for each in locks(app):
            print(each.key, each.holder, each.waiting)

    There is no list of them: each iteration looks through the store, in steps that do not keep
    others from their locks. Raises :class:`~celery_singleton_lock.errors.StoreError` when the store
    does not answer.

    Args:
        app: The Celery app.
    """

    def __init__(self, app: Any) -> None:
        self._locks = AppLocks.of(app)

    @property
    def key_prefix(self) -> str:
        """What all lock keys of the app begin with."""
        return self._locks.address.key_prefix

    @property
    def place(self) -> str:
        """Where the locks live, for people; never with a password."""
        return str(self._locks)

    def __iter__(self) -> Iterator[LockStatus]:
        """Each lock that is not free, or that somebody waits for, in any order."""
        return self._locks.store.statuses(self.key_prefix)

    def status(self, key: str) -> LockStatus:
        """Who has the lock, and how many wait for it."""
        return self._locks.store.status(key)

    def holders(self, key: str) -> list[Holder]:
        """All who have the lock, the first one first. With ``lock_limit``, there can be several."""
        return [seat.holder for seat in self.seats([key])[0]]

    def seats(self, keys: list[str]) -> list[list[Seat]]:
        """The holders of several locks, each with its ``lock_limit``."""
        return self._locks.store.seats(keys)

    def line(self, key: str) -> list[Waiter]:
        """Who waits for the lock, first come first."""
        return self._locks.store.lines([key])[0]

    def lines(self, keys: list[str]) -> list[list[Waiter]]:
        """The lines of several locks, which takes less time than to ask for each."""
        return self._locks.store.lines(keys)

    def force_release(self, key: str, holder: Holder) -> bool:
        """Release a lock in the place of its holder; the next in line gets it.

        The holder is not stopped. It learns of the release with its next renewal, within a third of
        its ttl. Until then two bodies may run. Compare ``lease.fencing_token`` where that matters.

        Args:
            key: The lock key.
            holder: The holder that you have seen. If the lock has changed hands since, nothing
                happens.

        Returns:
            Whether the lock was released.
        """
        return self._locks.store.force_release(key, holder)

    def pause(self, key: str, seconds: float | timedelta, reason: str = "") -> None:
        """Let nobody take the lock for so long; its present holder goes on until the end.

        Runs that meet a paused lock wait, whatever their ``on_conflict`` says. A new pause replaces
        an earlier one.
        """
        if isinstance(seconds, timedelta):
            seconds = seconds.total_seconds()
        if not seconds > 0:
            raise ConfigurationError(f"A pause takes some seconds, not {seconds}")
        operator = f"{_user()}@{socket.gethostname()}"
        paused_by = f"{operator}: {reason}" if reason else operator
        self._locks.store.pause(key, paused_by, os.getpid(), seconds)

    def resume(self, key: str) -> bool:
        """End a pause at once; the next in line gets the lock.

        Returns:
            False if the lock was not paused.
        """
        return self._locks.store.resume(key)


def locks(app: Any) -> Locks:
    """All locks of the app, across its fleet: to look at, and for operators to act on.

    Raises:
        ConfigurationError: The app has no store.
    """
    return Locks(app)


def _user() -> str:
    try:
        return getpass.getuser()
    except (KeyError, OSError):  # a container may have no name for its user
        return str(os.getuid()) if hasattr(os, "getuid") else "somebody"
