"""A lock with all its holders, as the verbs see it."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from ..app.task_pauses import TaskPause, is_lock, task_pauses_in
from ..errors import Holder
from ..inspection import Locks
from ..locking.stores.base import LockStatus, Seat


class SeenLock(NamedTuple):
    """The status of a lock, and its seats.

    Attributes:
        key: The lock key.
        holder: The holder that a row or a sentence is about. By default the oldest.
        waiting: How many runs wait for the lock.
        pause: Who has paused it.
        seats: All holders, the oldest first.
    """

    key: str
    holder: Holder | None
    waiting: int = 0
    pause: Holder | None = None
    seats: Sequence[Seat] = ()

    @property
    def holders(self) -> list[Holder]:
        """All holders, the oldest first."""
        return [seat.holder for seat in self.seats]

    @property
    def limit(self) -> int:
        """How many runs the holders allow at once; 0 if there is no holder to say so."""
        return min((seat.limit for seat in self.seats), default=0)

    def about(self, holder: Holder) -> SeenLock:
        """This lock with that holder as it is now; with ``None`` if it is no holder any more."""
        return self._replace(holder=next((each for each in self.holders if each == holder), None))

    def per_holder(self) -> list[SeenLock]:
        """This lock once for each holder, or once if it has none."""
        return [self._replace(holder=each) for each in self.holders] or [self]


def with_seats(locks: Locks, statuses: Iterable[LockStatus]) -> list[SeenLock]:
    """Ask the store for all holders of these locks."""
    found = list(statuses)
    keys = [each.key for each in found if each.holder]
    by_key = dict(zip(keys, locks.seats(keys), strict=True))
    return [_seen(each, by_key.get(each.key, ())) for each in found]


def _seen(status: LockStatus, seats: Sequence[Seat]) -> SeenLock:
    oldest = seats[0].holder if seats else None  # the holder in `status` may have left since
    return SeenLock(status.key, oldest, status.waiting, status.pause, seats)


def look_at(locks: Locks, key: str) -> SeenLock:
    """One lock, as it is now."""
    return with_seats(locks, [locks.status(key)])[0]


def look_at_all(locks: Locks) -> list[SeenLock]:
    """All locks that are not free, or have a line."""
    return with_seats(locks, locks)


def locks_and_pauses(locks: Locks) -> tuple[list[SeenLock], list[TaskPause]]:
    """Those locks and the pauses of whole tasks, with one look through the store."""
    found, pauses = statuses_and_pauses(locks)
    return with_seats(locks, found), pauses


def statuses_and_pauses(locks: Locks) -> tuple[list[LockStatus], list[TaskPause]]:
    """The locks without their seats, which cost a script for each lock; and the pauses of tasks."""
    found = list(locks._statuses())
    return list(filter(is_lock, found)), task_pauses_in(found)
