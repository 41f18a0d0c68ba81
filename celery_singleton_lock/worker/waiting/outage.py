"""In an outage of the store, lets only a few of the calls that it has delayed try again.

Each try takes a slot and a new message. If thousands of calls tried every few seconds, no other
task would get a slot (R13). So they stay in the main process as if their eta had not come, and take
turns. As soon as one reaches the store, all follow.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

from celery.worker import state

from ...app.locks import AppLocks
from ..base_request import BaseRequest
from .timers import WaitTimers
from .wakeups import WakeupPipe

#: Seconds between two tries of one worker.
TRY_EVERY = 0.2


class _Due(NamedTuple):
    request: BaseRequest
    to_pool: Callable[[], None]
    #: When it expires, or the broker's timeout for its message is near, by the monotonic clock.
    stays_until: float


class OutageRetries:
    """The calls that are due during one connection to the broker. Only Celery's timer calls it."""

    def __init__(
        self, consumer: Any, locks: AppLocks, timers: WaitTimers, wakeups: WakeupPipe
    ) -> None:
        self._consumer = consumer
        self._locks = locks
        self._timers = timers
        self._wakeups = wakeups
        self._due: deque[_Due] = deque()
        self._has_timer = False
        #: When the outage first delayed the newest of the calls, in seconds since the epoch.
        self.last_joined_at = 0.0

    def add(self, request: BaseRequest, to_pool: Callable[[], None]) -> None:
        """Call ``to_pool`` for a request whose eta has come, when it is its turn."""
        self._keep_loop_awake()
        self.last_joined_at = max(self.last_joined_at, request.waiting.away_since or 0.0)
        stays_until = time.monotonic() + self._timers.longest_stay(request)
        self._due.append(_Due(request, to_pool, stays_until))
        if not self._has_timer:
            self._send_next()

    def count(self) -> int:
        """How many calls wait for their turn."""
        return len(self._due)

    def close(self) -> None:
        """Forget all calls. The broker delivers them again."""
        self._due.clear()

    def _send_next(self) -> None:
        try:
            due = self._due.popleft()
        except IndexError:
            self._has_timer = False
            return
        self._has_timer = True
        if self._locks.shared.status.is_failing and not self._has_to_leave(due):
            self._locks.breaker.watch_all()
            self._consumer.timer.call_after(TRY_EVERY, self._send_next)
        else:
            self._keep_loop_awake()
            self._consumer.timer.call_after(0, self._send_next)
        due.to_pool()

    def _has_to_leave(self, due: _Due) -> bool:
        """Whether a call goes without using up a turn."""
        limit = self._consumer.app.conf.get("worker_eta_task_limit")
        if limit and len(self._due) >= limit // 2:  # at the limit, no other task would be received
            return True
        return due.stays_until <= time.monotonic() or due.request.id in state.revoked

    def _keep_loop_awake(self) -> None:
        """After ten timers in a row, Celery's loop would sleep for a second."""
        self._wakeups.call(lambda: None)
