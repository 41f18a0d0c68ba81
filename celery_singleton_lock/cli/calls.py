"""Finds what the store has for single calls: their reservations, and their recorded successes.

There may be far more of these than locks, so commands look for them only when they have to.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any

from ..app.locks import AppLocks
from ..locking.keys import is_success_key, lock_name_of, lock_of_call
from ..locking.stores.calls import KnowsCalls
from ..views import LockSnapshot
from ..worker.startup_warnings import tasks_that_lock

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
    """The calls that have a reservation of their own, and not that of their lock."""
    return call_entries(app, lambda key: not is_success_key(key))


def first_queued_orders(app: Any, locks: Iterable[LockSnapshot]) -> list[LockSnapshot]:
    """The oldest queued order of each lock without a holder. Nothing else would show that lock."""
    tasks = (task._singleton_options for task in tasks_that_lock(app))
    names = {options.lock_name for options in tasks if options.reserves_only_call}
    if not names:
        return []
    held = {status.key for status in locks if status.holder}

    def is_wanted(key: str) -> bool:
        is_order = lock_name_of(key) in names and not is_success_key(key)
        return is_order and lock_of_call(key) not in held

    by_lock: dict[str | None, LockSnapshot] = {}
    for order in call_entries(app, is_wanted):
        lock = lock_of_call(order.key)
        if lock not in by_lock or order.holders[0].since < by_lock[lock].holders[0].since:
            by_lock[lock] = order
    return list(by_lock.values())
