"""All locks of an app, across its fleet: who has them, who waits, and what an operator may do."""

from __future__ import annotations

import getpass
import os
import re
import socket
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

from celery import Task

from .app.locks import AppLocks
from .app.task_pauses import MARKER, TaskPauses, is_lock, task_pauses_in
from .errors import ConfigurationError, Holder
from .escaping import bare, plain
from .locking.keys import is_wildcard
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
        self._task_pauses = TaskPauses(app)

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
        return filter(is_lock, self._statuses())

    def _statuses(self) -> Iterator[LockStatus]:
        """All that the store finds: locks, and the keys that make up the pauses of whole tasks."""
        return self._locks.store.statuses(self.key_prefix)

    def paused_tasks(self) -> dict[str, Holder]:
        """The lock names that are paused as a whole, each with who did it and the seconds left."""
        return {each.lock_name: each.pause for each in task_pauses_in(self._statuses())}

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
        """Release a lock that somebody else holds; the next in line gets it.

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

    def pause(self, key: str | Task, seconds: float | timedelta, reason: str = "") -> None:
        """Let nobody take the lock for so long; its present holder runs to its end.

        Runs that find the lock paused wait, whatever their ``on_conflict`` says. A new pause
        replaces an earlier one.

        Args:
            key: A lock key. Or a task, a task name or a lock name, to pause all locks of that lock
                name: also those of later calls, and of other tasks that share the name. Workers of
                earlier releases then pause only the locks that are known now.
            seconds: How long at most.
            reason: Logs and ``celery singleton`` show it.

        Raises:
            ConfigurationError: The name is unknown, or the store cannot pause a whole task.
        """
        if isinstance(seconds, timedelta):
            seconds = seconds.total_seconds()
        if not seconds > 0:
            raise ConfigurationError(f"A pause takes some seconds, not {seconds}")
        operator, why = f"{_user()}@{socket.gethostname()}", f": {reason}" if reason else ""
        if _is_one_lock(key):
            self._locks.store.pause(key, operator + why, os.getpid(), seconds)
        elif name := self._task_pauses.lock_name_of(key):
            self._task_pauses.pause(name, f"{operator}{MARKER}{name}{why}", seconds)
        else:
            raise ConfigurationError(
                f"Nothing was paused: {key!r} is no lock key, no imported task that locks, and no "
                f"lock name in use{plain(self._task_pauses.hint(str(key)))}"
            )

    def resume(self, key: str | Task) -> bool:
        """End a pause at once; the next in line gets the lock.

        Args:
            key: What you have given to :meth:`pause`. If you resume a whole task, the pauses of
                single locks stay.

        Returns:
            False if that was not paused. Also False if the lock stays paused, because its whole
            task is. It then resumes with its task.
        """
        if not _is_one_lock(key):
            name = self._task_pauses.lock_name_of(key)
            return name is not None and self._task_pauses.resume(name)
        if whole := self._task_pauses.over(key):
            self._task_pauses.copy_to(key, whole)  # or a worker of an earlier release would take it
            return False
        return self._locks.store.resume(key)


def locks(app: Any) -> Locks:
    """All locks of the app, across its fleet: to look at, and for operators to act on.

    Raises:
        ConfigurationError: The app has no store.
    """
    return Locks(app)


def _is_one_lock(key: str | Task) -> bool:
    """Whether this is a lock key, and does not stand for a whole task."""
    return isinstance(key, str) and bool(re.search(r"\{\d+}:", key)) and not is_wildcard(bare(key))


def _user() -> str:
    try:
        return getpass.getuser()
    except (KeyError, OSError):  # a container may have no name for its user
        return str(os.getuid()) if hasattr(os, "getuid") else "somebody"
