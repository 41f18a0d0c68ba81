"""How a manual lock waits for its turn: in a thread, or in a coroutine."""

from __future__ import annotations

import asyncio
import os
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import islice
from typing import Any, TypeVar

from ..errors import Holder, StoreError
from ..locking.store_lease import StoreLease
from ..locking.stores.base import Place
from ..locking.threads import in_thread, start_thread, to_the_end
from ..mutexes import new_mutex
from ..options.lock_options import LockOptions, longest_wait
from ..signals import lock_refused
from ..state import app_state
from .events import emit
from .hooks import LockKeys
from .locks import AppLocks
from .orphans import KeptLock, release_if_orphaned

#: How many coroutines of one event loop stand in a lock's line. Each of them has a thread and a
#: connection to the store, so further ones wait in the loop until there is room.
MOST_IN_LINE = 50

#: The coroutines of one loop that want a lock, in order. Each has a future that lets it ask the
#: store, and whether it has done so.
_Turns = dict["asyncio.Future[None]", bool]

_END_OF_LINE = Place()

T = TypeVar("T")


class ManualWait:
    """One attempt to acquire a manual lock within ``seconds``.

    Attributes:
        lease: What ``new_lease`` has returned, once the store was asked.
        holder: Who is in the way; ``None`` once the lock is acquired.
        waited: Seconds since the attempt began; 0.0 if the lock was free.
    """

    lease: StoreLease | None = None
    holder: Holder | None = None
    waited = 0.0

    def __init__(
        self,
        app: Any,
        options: LockOptions,
        locks: AppLocks,
        keys: LockKeys,
        new_lease: Callable[[], StoreLease],
        seconds: float,
    ) -> None:
        self._app, self._options, self._locks, self._keys = app, options, locks, keys
        self._new_lease, self._seconds, self._began_at = new_lease, seconds, time.monotonic()

    def block(self, on_first_answer: Callable[[], object] | None = None) -> None:
        """Wait in this thread, until the lock is acquired or the time is up."""
        left = self._ask()
        if on_first_answer:
            on_first_answer()
        if left and asyncio._get_running_loop():
            warnings.warn(
                "Waiting for this lock blocks the event loop, so no other coroutine can run, or "
                "release the lock. Use `async with lock(...)` or `await lock(...).acquire_async()`",
                RuntimeWarning,
                stacklevel=4,
            )
        while left and self.lease:
            self.lease.sleep(left)
            left = self._ask()

    def give_up(self) -> None:
        """Leave the line, and release the lock if it was acquired."""
        if self.lease:
            with suppress(StoreError):  # both expire
                self._locks.release_lease(self.lease)

    def _ask(self) -> float:
        """Ask for the lock. Returns the seconds left to wait in line; 0.0 if the wait is over."""
        lease = self.lease
        if lease:
            answer = lease.wait(0.0)
        else:
            lease = self.lease = self._new_lease()
            answer = lease.acquire(_END_OF_LINE if self._seconds > 0 else None)
            if not answer.is_acquired and self._seconds > 0:
                self._emit_refusal("wait", answer.holder)
                self._seconds = min(self._seconds, longest_wait(self._app))
        if self.holder or not answer.is_acquired:
            self.waited = time.monotonic() - self._began_at
        self.holder = None if answer.is_acquired else answer.holder
        if answer.is_acquired:
            return 0.0
        kept = KeptLock(lease.key, answer.holder, answer.kept_since, answer.is_stored)
        if kept.since and release_if_orphaned(self._locks, self._app.Task(), self._options, kept):
            return self._ask()  # it was kept for a run that has ended
        if self.waited < self._seconds:
            self._locks.prepare_to_hold()
            return self._seconds - self.waited
        lease.release()  # leaves the line
        self._emit_refusal("fail", answer.holder)
        return 0.0

    def _emit_refusal(self, outcome: str, holder: Holder) -> None:
        """Send the signal ``lock_refused``, with an empty task id because this is no run."""
        fields = {"holder": holder, "outcome": outcome, "waited": self.waited, "at": "hand"}
        emit(lock_refused, self._app, self._options, "", self._keys.named, **fields)


class AsyncWait(ManualWait):
    """The same in a coroutine, which may be cancelled while a thread asks the store for it."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._mutex, self._has_given_up = new_mutex(), False

    async def outcome(self, finish: Callable[[ManualWait], T]) -> T:
        """Wait, and return what ``finish`` makes of that. After any error, nothing is left."""
        try:
            with self._among_coroutines() as (turn, note_asked):
                if not turn.done() and self._seconds > 0:
                    await asyncio.wait([turn], timeout=min(self._seconds, longest_wait(self._app)))
                await in_thread(partial(self.block, note_asked))
                # If the loop has stood still since the store said yes, the lock may have expired.
                while self.lease and not (self.holder or self.lease.is_held):
                    await in_thread(self.block)
            return finish(self)
        except GeneratorExit:  # its loop is gone
            start_thread(self.give_up)
            raise
        except BaseException:
            await to_the_end(self.give_up)
            raise

    def _ask(self) -> float:
        with self._mutex:
            return 0.0 if self._has_given_up else super()._ask()

    def give_up(self) -> None:
        """Do so once the store has answered the last question, and let no other follow."""
        with self._mutex:
            self._has_given_up = True
            super().give_up()

    @contextmanager
    def _among_coroutines(self) -> Iterator[tuple[asyncio.Future[None], Callable[[], None]]]:
        """Yields a future for this one's turn to ask the store, and what its thread calls then.

        Coroutines ask one after the other, or their threads would join the line in any order.
        """
        loop, by_lock = asyncio.get_running_loop(), self._locks.part(_TurnsByLock).turns
        turn, turns = loop.create_future(), by_lock.setdefault((loop, self._keys.taken), {})

        def note_asked() -> None:
            if turn in turns:
                turns[turn] = True
                _give_turn(turns)

        def note_from_thread() -> None:
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(note_asked)

        turns[turn] = False
        _give_turn(turns)
        try:
            yield turn, note_from_thread
        finally:
            del turns[turn]
            _give_turn(turns)
            if not turns:
                del by_lock[loop, self._keys.taken]


async def find_locks(app: Any) -> AppLocks:
    """``AppLocks.of`` for a coroutine. All share the first call, which may ask the broker."""
    state = app_state(app)
    if not state.address:
        search = state.searches.get(os.getpid())
        if search is None or search.done():  # it has failed
            search = state.searches[os.getpid()] = start_thread(partial(AppLocks.of, app))
        await asyncio.wrap_future(search)
    return AppLocks.of(app)


class _TurnsByLock:
    """The coroutines of this process that want a lock, by their loop and its key."""

    def __init__(self, _: AppLocks) -> None:
        self.turns: dict[tuple[object, str], _Turns] = {}


def _give_turn(turns: _Turns) -> None:
    turn = next((turn for turn in islice(turns, MOST_IN_LINE) if not turns[turn]), None)
    if turn and not turn.done():
        turn.set_result(None)
