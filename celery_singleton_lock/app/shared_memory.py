"""What the processes of one worker share with each other without a store."""

from __future__ import annotations

import mmap
import os
from zlib import crc32

from ..locking.stores.terms import secret_in


class StopFlag:
    """Set in the worker's main process when it stops, and seen in the children that it forked.

    In a warm shutdown, Celery lets running bodies finish, and does not notify them.
    """

    def __init__(self) -> None:
        self._shared = mmap.mmap(-1, 1)

    def set(self, is_stopping: bool) -> None:
        """Say whether the worker stops."""
        self._shared[0] = is_stopping

    def is_set(self) -> bool:
        """Whether the worker stops."""
        return bool(self._shared[0])


class Warned:
    """The warnings that any process of a worker has logged, so that the others do not."""

    def __init__(self) -> None:
        self._shared = mmap.mmap(-1, 1 << 20)  # costs memory only where it is used

    def is_new(self, warning: str) -> bool:
        """Whether this is the first time that a process asks about this warning."""
        index = crc32(warning.encode("utf-8", "surrogatepass")) % len(self._shared)
        was_logged, self._shared[index] = self._shared[index], 1
        return not was_logged


class ChildKeys:
    """Lock keys and owner tokens that only a child can derive, for the main process.

    A child derives the key if ``lock_args`` is a callable. It adds terms to the main process's
    owner token if ``lock_limit`` or ``lock_rate`` is one, and the message does not have its answer.
    For an inner lock, it removes them.

    They are in memory that both processes see, with one slot per child. The main process does not
    learn a key that is too long, or that another child with the same slot has overwritten.
    """

    _SLOTS, _SIZE = 1024, 512

    def __init__(self) -> None:
        self._shared = mmap.mmap(-1, self._SLOTS * self._SIZE)  # costs memory only where it is used

    def write(self, owner_token: str, key: str) -> None:
        """In a child, write a run's lock key to shared memory for the main process, if it fits."""
        text = f"{owner_token} {key}\0".encode("utf-8", "surrogatepass")
        if len(text) <= self._SIZE:
            start = self._slot_offset(os.getpid())
            self._shared[start : start + len(text)] = text

    def read(self, pid: int, owner_token: str) -> tuple[str, str] | None:
        """The lock key and the owner token that the child ``pid`` wrote for this run, if it has."""
        start = self._slot_offset(pid)
        text, _, _ = self._shared[start : start + self._SIZE].partition(b"\0")
        written_token, _, key = text.decode("utf-8", "replace").partition(" ")
        return (key, written_token) if secret_in(written_token) == secret_in(owner_token) else None

    def _slot_offset(self, pid: int) -> int:
        """The byte offset of this process's slot in the shared memory."""
        return pid % self._SLOTS * self._SIZE
