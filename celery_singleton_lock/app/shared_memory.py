"""What the processes of one worker share with each other without a store."""

from __future__ import annotations

import ctypes
import mmap
import os
from itertools import count
from typing import Any
from zlib import crc32

from ..celery_glue.state import StateKey
from ..locking.keys import BUCKETS
from ..locking.stores.terms import secret_in


class Status(ctypes.Structure):
    """What any process of a worker has found out, and all of them need to know.

    Attributes:
        is_stopping: The worker stops. In a warm shutdown, Celery does not notify running bodies.
        is_unchecked: The worker has started without its store, and has yet to test it.
        lacks_revokes: It has yet to read which calls were revoked while it was not connected.
        has_unsent_revokes: An outage has kept it from recording revokes in the store.
        is_failing: A run was requeued for an outage, and no such run has reached the store since.
        has_hung: Whether ``hangs_until`` was ever set. If not, no run has to look at it.
        hangs_until: For each bucket of lock keys, until when its server is not asked, by the
            monotonic clock.
        clock_ahead: Seconds by which the store's clock is ahead.
        upgraded_us: See ``messages/old_keys``; 0 until the store has been asked.
    """

    _fields_ = (
        ("is_stopping", ctypes.c_bool),
        ("is_unchecked", ctypes.c_bool),
        ("lacks_revokes", ctypes.c_bool),
        ("has_unsent_revokes", ctypes.c_bool),
        ("is_failing", ctypes.c_bool),
        ("has_hung", ctypes.c_bool),
        ("hangs_until", ctypes.c_double * BUCKETS),
        ("clock_ahead", ctypes.c_double),
        ("upgraded_us", ctypes.c_int64),
    )


class Warned:
    """The warnings that any process of a worker has logged, so that the others do not."""

    BYTES = 1 << 20

    def __init__(self, memory: memoryview) -> None:
        self._shared = memory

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

    _SLOTS = 1024
    _SIZE = 512
    BYTES = _SLOTS * _SIZE

    def __init__(self, memory: memoryview) -> None:
        self._shared = memory

    def write(self, owner_token: str, key: str) -> None:
        """In a child, write a run's lock key to shared memory for the main process, if it fits."""
        text = f"{owner_token} {key}\0".encode("utf-8", "surrogatepass")
        if len(text) <= self._SIZE:
            start = self._slot_offset(os.getpid())
            self._shared[start : start + len(text)] = text

    def read(self, pid: int, owner_token: str) -> tuple[str, str] | None:
        """The lock key and the owner token that the child ``pid`` wrote for this run, if it has."""
        start = self._slot_offset(pid)
        text, _, _ = bytes(self._shared[start : start + self._SIZE]).partition(b"\0")
        written_token, _, key = text.decode("utf-8", "replace").partition(" ")
        return (key, written_token) if secret_in(written_token) == secret_in(owner_token) else None

    def _slot_offset(self, pid: int) -> int:
        """The byte offset of this process's slot in the shared memory."""
        return pid % self._SLOTS * self._SIZE


class DeckTickets:
    """Whether a run on deck may start its body, and whether it has: see ``worker/deck``.

    A ticket's slot has its number while it is valid, and the negative once it is cancelled.
    """

    _SLOTS = 1 << 14
    BYTES = 8 * _SLOTS

    def __init__(self, memory: memoryview) -> None:
        self._shared = memory[: self.BYTES].cast("q")
        self._numbers = count(1)

    def issue(self) -> int:
        """In the main process: a new ticket."""
        ticket = next(self._numbers)
        self._shared[ticket % self._SLOTS] = ticket
        return ticket

    def cancel(self, ticket: int) -> None:
        """In the main process: keep a child from using the ticket, unless it has."""
        if self.is_unused(ticket):
            self._shared[ticket % self._SLOTS] = -ticket

    def use(self, ticket: int) -> bool:
        """In a child: use a ticket up. False if it is not valid."""
        is_valid = self._shared[ticket % self._SLOTS] == ticket
        if is_valid:
            self._shared[ticket % self._SLOTS] = 0
        return is_valid

    def is_unused(self, ticket: int) -> bool:
        """Whether the body of the run with this ticket has not begun."""
        return abs(self._shared[ticket % self._SLOTS]) == ticket


class SharedMemory:
    """All of the above, in one block that forked processes inherit."""

    BYTES = Warned.BYTES + ChildKeys.BYTES + DeckTickets.BYTES + ctypes.sizeof(Status)

    def __init__(self) -> None:
        self.use(mmap.mmap(-1, self.BYTES))  # costs memory only where it is used

    def use(self, block: Any) -> None:
        """Switch to another block, such as one that spawned processes can open too."""
        memory = memoryview(block)
        self.warned = Warned(memory[: Warned.BYTES])
        self.child_keys = ChildKeys(memory[Warned.BYTES :])
        self.deck = DeckTickets(memory[Warned.BYTES + ChildKeys.BYTES :])
        self.status = Status.from_buffer(block, self.BYTES - ctypes.sizeof(Status))


#: Of an app.
SHARED_MEMORY = StateKey(SharedMemory)
