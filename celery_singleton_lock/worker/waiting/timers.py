"""For how long a run stays parked if its lock does not come."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property
from typing import Any

from ...internals import note_timer_entry
from ...locking.store_lease import HEARTBEAT_INTERVAL
from ...messages.broker import read_visibility_timeout
from ...options.lock_options import longest_wait
from ...options.policies import LONGEST_DELAY
from ..brokers.limits import known_ack_timeout
from .parked_runs import Waiter
from .reporter import WaitReporter

#: Seconds before the end of a run's wait in which its process does not doze. If the store has
#: fallen silent, a report finds that out in this time, and the outage does not count as waiting.
ALERT_AT_THE_END = 3.0
#: Seconds for which a run's first timer is set at most. Celery keeps a cancelled timer in memory
#: until it is due, and a backlog can pass through a worker at hundreds of runs per second.
FIRST_TIMER = 30.0


class WaitTimers:
    """Sets the timer that ends each run's wait. Callers have the mutex of :class:`Parking`.

    Args:
        consumer: Celery's consumer.
        reporter: Knows for how long each lock was out of reach.
        on_due: Called with the request when its timer is due. See :meth:`seconds_left`.
    """

    def __init__(
        self, consumer: Any, reporter: WaitReporter, on_due: Callable[[Any], None]
    ) -> None:
        self._consumer, self._reporter, self._on_due = consumer, reporter, on_due
        self._is_amqp = consumer.connection.transport.driver_type == "amqp"

    def start(self, request: Any, key: str, number: int, found_pause: bool) -> Waiter:
        """Begin the wait of a run that has this number in line."""
        longest, patience = self._longest_stay(request), self._patience(request)
        if found_pause:  # by then, the store has answered whether the lock is still paused
            patience = max(patience, 2 * HEARTBEAT_INTERVAL)
        entry = self.schedule(request, key, min(longest, patience, FIRST_TIMER))
        token, before = request.delivery.owner_token, self._reporter.out_of_reach_for(key)
        return Waiter(number, token, key, request, entry, before, time.monotonic() + longest)

    def schedule(self, request: Any, key: str, seconds: float) -> Any:
        """Schedule the end of a run's wait, and return Celery's timer entry."""
        if seconds > ALERT_AT_THE_END + HEARTBEAT_INTERVAL:
            seconds -= ALERT_AT_THE_END  # on_due sets another timer for the rest
        else:
            self._reporter.dozes.end(key, alert_for=seconds)
        entry = self._consumer.timer.call_after(seconds, self._on_due, (request,))
        note_timer_entry(request, entry)
        return entry

    def cancel(self, waiter: Waiter) -> None:
        """Cancel a run's timer."""
        if waiter.entry is None:  # it is due just now
            return
        self._consumer.timer.cancel(waiter.entry)
        with suppress(AttributeError):  # with gevent, the entry is a greenlet, and gone by now
            waiter.entry.args = ()  # frees the request: kombu has the entry until it would be due

    def seconds_left(self, waiter: Waiter) -> float:
        """How much longer the run may stay; 0 or less if it has to leave.

        If no run could get the lock for a part of its wait, it stays for longer.
        """
        return min(self.patience_left(waiter), waiter.until - time.monotonic())

    def patience_left(self, waiter: Waiter) -> float:
        """Like :meth:`seconds_left`, but as if the broker had no timeout."""
        left = self._patience(waiter.request, self.uncounted(waiter))
        if self._reporter.is_out_of_reach(waiter.key):
            left = max(left, LONGEST_DELAY)
        return min(left, _seconds_to_expiry(waiter.request))

    def renewed(self, waiter: Waiter) -> Waiter:
        """The run, now that the broker's timeout for its message has begun anew."""
        return waiter._replace(until=time.monotonic() + self._longest_stay(waiter.request))

    def uncounted(self, waiter: Waiter) -> float:
        """Seconds that the run has waited here while the lock was paused, or Redis was down."""
        return max(0.0, self._reporter.out_of_reach_for(waiter.key) - waiter.out_of_reach_before)

    def _longest_stay(self, request: Any) -> float:
        """Seconds for which the run may be parked at most, even if its lock is still held."""
        options = self._consumer.connection.transport_options
        limit = request.delivery.visibility_timeout or read_visibility_timeout(options)
        if self._is_amqp:
            limit = known_ack_timeout(self._consumer, request.delivery.queue)
        # At the limit, the broker would deliver the message again.
        return max(0.0, min(limit / 3, _seconds_to_expiry(request)))

    @cached_property
    def _longest_wait(self) -> float:
        """Cached, because Celery is slow to look up a setting that is not set."""
        return longest_wait(self._consumer.app)

    def _patience(self, request: Any, uncounted: float = 0.0) -> float:
        """Seconds that the run may still wait. ``uncounted`` seconds of its wait do not count."""
        longest = self._longest_wait
        timeout = request.lock_options and request.lock_options.lock_wait_timeout
        if timeout is not None:
            longest = min(longest, timeout)
        return max(0.0, longest - request.waiting.seconds() + uncounted)


def _seconds_to_expiry(request: Any) -> float:
    return request.expires.timestamp() - time.time() if request.expires else math.inf
