"""What a worker does again and again while runs are parked there."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any

from ...app.events import LONG_WAIT
from ...locking.store_lease import HEARTBEAT_INTERVAL
from .hand_over import HandOver
from .in_pool import InPool
from .overflow import Overflow
from .parked_runs import ParkedRuns
from .report import REPORTED
from .reporter import WaitReporter
from .stalls import StallCheck


@dataclass
class Heartbeat:
    """Reports parked runs again, or the store would drop them.

    It also checks on runs that are stuck in the pool, or have waited for long.
    """

    _mutex: AbstractContextManager[Any]
    _timer: Any
    _parked: ParkedRuns
    _in_pool: InPool
    _reporter: WaitReporter
    _hand_over: HandOver
    _overflow: Overflow
    _stall_check: StallCheck
    #: Sends a parked run to the pool, where it asks for its lock.
    _send_without_lock: Callable[[Any], None]
    _is_set: bool = False

    def start(self) -> None:
        """Set the timer, unless it is set. The caller has the mutex."""
        if not self._is_set:
            self._is_set = True
            self._timer.call_after(HEARTBEAT_INTERVAL, self.beat)

    def beat(self) -> None:
        """Celery's timer, until no run waits any more."""
        parked, in_pool = self._parked, self._in_pool
        with self._mutex:
            stuck = tuple(key for key, run in in_pool.without_slot.items() if in_pool.is_stuck(run))
            for key in stuck:  # let the runs that still wait here have the lock meanwhile
                del in_pool.without_slot[key]
                self._reporter.report(key)
            self._hand_over.call_up(len(in_pool.behind) if in_pool.free_slots > 0 else 0)
            without_slots = in_pool.waiting_for_slots()
            # Report these again: the run may be on its way no more, or need a new hand-over.
            left_free = (key for key, line in parked.lines.items() if line.is_left_free)
            for key in (*left_free, *(key for key, _ in in_pool.turns.values())):
                self._reporter.dozes.end(key)
            paused_holders = tuple(parked.by_token[holder] for holder in parked.paused_holders)
        for waiter in paused_holders:
            # No release would wake a run whose lock is kept for it. After the pause, it has to ask.
            if not self._reporter.is_out_of_reach(waiter.key):
                self._send_without_lock(waiter.request)
        if without_slots:
            self._overflow.share(without_slots)
        self._reporter.heartbeat()  # also once after the last run has left, to end the listeners
        if self._stall_check.is_due:
            self._stall_check.check(self._long_waits())
        with self._mutex:
            self._is_set = False
            if parked.lines or in_pool.turns:
                self.start()

    def _long_waits(self) -> dict[str, list[Any]]:
        """Lock key → first runs in line here, if the first has waited for over ``LONG_WAIT``."""
        with self._mutex:
            first = {
                key: [waiter.request for waiter in line.waiters[:REPORTED]]
                for key, line in self._parked.lines.items()
            }
        return {key: runs for key, runs in first.items() if runs[0].waiting.seconds() > LONG_WAIT}
