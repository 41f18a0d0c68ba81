"""On gevent and eventlet, a thread of the operating system renews the locks that are overdue.

All our other threads are greenlets there. None of them runs while a task computes, or waits in a
database driver that is written in C. As with :mod:`.child_lease`, only the usual renewal reports a
lost lock or an outage. This thread must not use their mutexes, their connections or the log.
"""

from __future__ import annotations

import sys
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Protocol

from .renewal import LONGEST_INTERVAL, RENEW_AFTER

if TYPE_CHECKING:
    from .stores.redis import RedisStore

#: Seconds between two looks for overdue locks.
LOOK_EVERY = 0.2
#: After how many of its intervals a renewal is overdue. After 2.5, its holder would count as dead.
OVERDUE_AFTER = 1.25


class Renewable(Protocol):
    """A lease, or a step of a workflow."""

    key: str
    ttl: float

    @property
    def confirmed_at(self) -> float:
        """When the last renewal that has succeeded was sent, by the monotonic clock."""

    @property
    def is_over(self) -> bool:
        """Whether there is nothing to renew any more."""


#: Renews some of one kind, whose locks are on one server, through that store.
Renew = Callable[["RedisStore", Sequence[Any]], None]


class NativeRenewer:
    """Does nothing where threads are real. ``new_store`` makes a store for its own thread."""

    def __init__(self, new_store: Callable[[], RedisStore]) -> None:
        self._new_store = new_store
        self._watched: dict[Renewable, Renew] = {}
        self._start_thread = _unpatched("_thread", "start_new_thread")
        self._is_started = False

    def add(self, renewable: Renewable, renew: Renew) -> None:
        """Call ``renew`` whenever its renewal is overdue, until it is over or has expired."""
        if not self._start_thread:
            return
        self._watched[renewable] = renew
        if not self._is_started:
            self._is_started = True
            self._start_thread(self._run, (self._new_store(), _unpatched("time", "sleep")))

    def _run(self, store: RedisStore, sleep: Callable[[float], None]) -> None:
        while True:
            sleep(LOOK_EVERY)
            for (renew, _), overdue in self._overdue(store).items():
                try:
                    renew(store, overdue)
                except Exception:  # noqa: BLE001 -- the usual renewal gets the error too, and logs it
                    continue

    def _overdue(self, store: RedisStore) -> dict[tuple[Renew, str], list[Renewable]]:
        """Those to renew now, by their kind and their server. Forgets those that have ended."""
        overdue = defaultdict(list)
        now = time.monotonic()
        for renewable, renew in self._watched.copy().items():
            age = now - renewable.confirmed_at
            if renewable.is_over or age > renewable.ttl:
                del self._watched[renewable]
            elif age > OVERDUE_AFTER * min(renewable.ttl * RENEW_AFTER, LONGEST_INTERVAL):
                overdue[renew, store.server_of(renewable.key)].append(renewable)
        return overdue


def _unpatched(module: str, name: str) -> Any:
    """The original of a function, if gevent or eventlet has made threads green; else ``None``."""
    gevent = sys.modules.get("gevent.monkey")
    if gevent and gevent.is_module_patched("threading"):
        return gevent.get_original(module, name)
    eventlet = sys.modules.get("eventlet.patcher")
    if eventlet and eventlet.is_monkey_patched("thread"):
        return getattr(eventlet.original(module), name)
    return None
