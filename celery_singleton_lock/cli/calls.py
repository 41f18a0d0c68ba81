"""Finds what the store has for single calls: their reservations, and their recorded successes.

There may be far more of these than locks, so commands look for them only when they have to.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

from ..app.locks import AppLocks
from ..locking.keys import is_success_key
from ..locking.stores.calls import KnowsCalls
from ..views import LockSnapshot

#: How many entries are held in memory at a time.
_READ_AT_ONCE = 1000


def call_entries(app: Any, is_wanted: Callable[[str], object] = bool) -> Iterator[LockSnapshot]:
    """The entries whose keys are wanted. The holder of each is the call's run."""
    locks = AppLocks.of(app)
    if not isinstance(locks.store, KnowsCalls):
        return
    keys = iter(set(filter(is_wanted, locks.store.call_keys(locks.address.key_prefix))))
    while some := list(islice(keys, _READ_AT_ONCE)):
        for key, seats in zip(some, locks.store.seats(some), strict=True):
            if seats:
                yield LockSnapshot(key, seats[0].holder, seats=seats)


def reserved_calls(app: Any) -> Iterator[LockSnapshot]:
    """The calls that have a reservation of their own, because another call had the lock's."""
    return call_entries(app, lambda key: not is_success_key(key))
