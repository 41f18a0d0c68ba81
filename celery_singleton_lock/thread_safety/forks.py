"""Keeps the main process from forking while a thread of ours runs code that is not ours.

A fork copies each mutex as it is, but not the thread that would release it. Celery's main process
has only one thread, so its pool may fork at any time. This package adds threads. If one of them is
in Celery's code or in the program's during a fork, a mutex that it holds there stays locked in the
new child for ever. For example, kombu has a mutex for each cached property. A child that inherits
it locked cannot reach its result backend, and never ends its first run. The stream
of the log has a mutex too, so a child may also hang at its first log line.
"""

from __future__ import annotations

import os
import time
from contextlib import AbstractContextManager, nullcontext
from functools import cache
from threading import get_ident

from .mutexes import SignalSafeEvent, new_mutex

#: Seconds that a fork waits for our threads at most, because a result backend may hang.
LONGEST_WAIT = 5.0


class _Gate:
    """A ``with`` block that many threads may be in at once. A fork waits until they have left."""

    def __init__(self) -> None:
        self._renew()
        if hasattr(os, "register_at_fork"):  # Windows does not fork
            os.register_at_fork(
                before=self._close, after_in_parent=self._open, after_in_child=self._renew
            )

    def _renew(self) -> None:
        """Start with a free mutex and no thread in the block. Also runs in each forked child."""
        self._mutex = new_mutex()
        #: Id of each thread that is in the block → an event that is set when it leaves.
        self._inside: dict[int, SignalSafeEvent] = {}

    def __enter__(self) -> None:
        """Register this thread, so that a fork waits for it. Blocks while a fork is under way."""
        with self._mutex:
            self._inside[get_ident()] = SignalSafeEvent()

    def __exit__(self, *_: object) -> None:
        """Unregister this thread, and wake a fork that waits for it."""
        has_left = self._inside.pop(get_ident(), None)
        if has_left:  # else this is a child that was forked in the block
            has_left.set()

    def _close(self) -> None:
        """Before a fork: let no thread enter ``without_forks()``, and wait for those inside.

        The mutex stays locked until :meth:`_open` releases it after the fork.
        """
        self._mutex.acquire()
        give_up_at = time.monotonic() + LONGEST_WAIT
        for thread, has_left in self._inside.copy().items():
            if thread != get_ident():
                has_left.wait(give_up_at - time.monotonic())

    def _open(self) -> None:
        """After a fork, in the parent: let threads enter the block again."""
        self._mutex.release()


_gate = cache(_Gate)  # only one: what is registered for forks cannot be removed again


def without_forks() -> AbstractContextManager[None]:
    """A ``with`` block in which a thread calls code that is not ours: the process does not fork."""
    # A nested block must not wait for a fork that is waiting for the outer one.
    return nullcontext() if get_ident() in _gate()._inside else _gate()
