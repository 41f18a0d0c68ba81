"""Mutexes for threads in which a signal can raise an error at any moment.

Soft time limits, Ctrl-C and lost leases do that in the thread that runs a body. A mutex that stays
locked after such an error would stop all other threads that need it.
"""

from __future__ import annotations

import _thread
import sys
import threading
from contextlib import suppress

#: Python 3.14 handles signals between ``with lock`` and its block, where an error skips the
#: release (python/cpython#148874). 3.15 does so only while a debugger follows each instruction.
_WITH_HAS_A_GAP = sys.version_info >= (3, 14)


def new_mutex() -> threading.RLock:
    """A re-entrant lock for ``with``, which releases it whatever a signal raises.

    Two things would undo that:

    - A loop with a condition in the block. Since Python 3.13, an error that comes up where the
      loop goes back to its start skips the release. Put such a loop into a function or generator.
    - A wait for a ``threading.Condition`` in a thread that gets signals.
    """
    mutex = threading.RLock()
    # gevent and eventlet replace RLock, and have no such signals.
    return _Mutex() if _WITH_HAS_A_GAP and type(mutex) is _thread.RLock else mutex


class _Mutex(_thread.RLock):  # type: ignore[misc]  # final for mypy, not for Python
    def __enter__(self) -> bool:  # type: ignore[override]
        # Python handles signals after calls that it makes itself. ``in`` has C make the call, so
        # the next chance for a signal is within the block of ``with``.
        """Acquire the mutex, and let no signal handler run before the ``with`` block begins."""
        return True in map(self.acquire, (True,))


class SignalSafeEvent:
    """Wakes one thread that waits. Unlike ``threading.Event``, no signal can leave it locked.

    If it is set before the wait, that wait ends at once. Each wait clears it.
    """

    def __init__(self) -> None:
        self._unset = threading.Lock()
        self._unset.acquire()  # locked until set() releases it

    def set(self) -> None:
        """Wake the waiting thread. If none waits, the next wait returns at once."""
        with suppress(RuntimeError):  # it is set already
            self._unset.release()

    def wait(self, seconds: float) -> bool:
        """Wait up to ``seconds`` until it is set, and clear it. Returns whether it was set."""
        return self._unset.acquire(timeout=max(0.0, seconds))
