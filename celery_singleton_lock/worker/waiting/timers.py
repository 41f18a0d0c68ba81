"""For how long a run stays parked if its lock does not come."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from ...celery_glue.internals import note_timer_entry
from ...locking.store_lease import HEARTBEAT_INTERVAL
from ...messages.broker import read_visibility_timeout
from ...options.lock_options import longest_wait
from ...options.policies import LONGEST_DELAY
from ..base_request import BaseRequest, options_of
from ..brokers.limits import known_ack_timeout
from .reporter import WaitReporter
from .requests import request_of
from .runs import TrackedRun

#: Seconds before the end of a run's wait in which its process does not doze. If the store has
#: fallen silent, a report finds that out in this time, and the outage does not count as waiting.
ALERT_AT_THE_END = 3.0
#: Seconds for which a run's first timer is set at most. Celery keeps a cancelled timer in memory
#: until it is due, and a backlog can pass through a worker at hundreds of runs per second.
FIRST_TIMER = 30.0


@dataclass(slots=True)
class _Timer:
    #: When the run has to leave even without its lock, by the monotonic clock.
    deadline: float
    #: Seconds for which the lock had been out of reach when the run was parked.
    out_of_reach_before: float
    #: Celery's timer entry; ``None`` while it is due.
    entry: Any = None


class WaitTimers:
    """Sets the timer that ends each run's wait. Only :class:`Parking` calls it, with its mutex.

    Args:
        consumer: Celery's consumer.
        reporter: Knows for how long each lock was out of reach.
        on_due: Called with request and run when a timer is due. It has to call :meth:`note_due`.
    """

    def __init__(
        self,
        consumer: Any,
        reporter: WaitReporter,
        on_due: Callable[[BaseRequest, TrackedRun], None],
    ) -> None:
        self._consumer = consumer
        self._reporter = reporter
        self._on_due = on_due
        self._is_amqp = consumer.connection.transport.driver_type == "amqp"
        self._timers: dict[TrackedRun, _Timer] = {}

    def start(self, run: TrackedRun, found_pause: bool) -> None:
        """Begin the wait of a run."""
        longest = self.longest_stay(request_of(run))
        remaining = self._remaining_wait_timeout(request_of(run))
        if found_pause:  # by then, the store has answered whether the lock is still paused
            remaining = max(remaining, 2 * HEARTBEAT_INTERVAL)
        before = self._reporter.out_of_reach_for(run.key)
        self._timers[run] = _Timer(time.monotonic() + longest, before)
        self._schedule(run, min(longest, remaining, FIRST_TIMER))

    def _schedule(self, run: TrackedRun, seconds: float) -> None:
        if seconds > ALERT_AT_THE_END + HEARTBEAT_INTERVAL:
            seconds -= ALERT_AT_THE_END  # extend() sets another timer for the rest
        else:
            self._reporter.dozes.end(run.key, alert_for=seconds)
        # With the request first, so that `celery inspect scheduled` lists the run.
        entry = self._consumer.timer.call_after(seconds, self._on_due, (request_of(run), run))
        self._timers[run].entry = entry
        note_timer_entry(request_of(run), entry)

    def stop(self, run: TrackedRun) -> float:
        """End the wait of a run. Returns the seconds of it in which no run could get the lock."""
        uncounted = self._uncounted(run)
        if (entry := self._timers.pop(run).entry) is not None:
            self._consumer.timer.cancel(entry)
            with suppress(AttributeError):  # with gevent, the entry is a greenlet, and gone by now
                entry.args = ()  # frees the request: kombu has the entry until it would be due
        return uncounted

    def stop_all(self) -> None:
        """Cancel all timers."""
        for run in list(self._timers):
            self.stop(run)

    def note_due(self, run: TrackedRun) -> bool:
        """Note that a run's timer is due. Returns whether only the broker's timeout is near."""
        if run not in self._timers:
            return False
        timer = self._timers[run]
        timer.entry = None  # with gevent, it is the greenlet that runs this
        return timer.deadline <= time.monotonic() and self._remaining_wait(run) > 0

    def extend(self, run: TrackedRun, is_renewed: bool) -> bool:
        """Set the next timer of a run that may stay, or return False.

        ``is_renewed``: the broker's timeout for its message has begun anew.
        """
        if run not in self._timers:
            return False
        timer = self._timers[run]
        now = time.monotonic()
        if is_renewed:
            timer.deadline = now + self.longest_stay(request_of(run))
        if (left := min(self._remaining_wait(run), timer.deadline - now)) > 0:
            self._schedule(run, left)
        return left > 0

    def _remaining_wait(self, run: TrackedRun) -> float:
        """How much longer a run may wait. A pause or an outage makes that longer."""
        left = self._remaining_wait_timeout(request_of(run), self._uncounted(run))
        if self._reporter.is_out_of_reach(run.key):
            left = max(left, LONGEST_DELAY)
        return min(left, _seconds_to_expiry(request_of(run)))

    def _uncounted(self, run: TrackedRun) -> float:
        before = self._timers[run].out_of_reach_before
        return max(0.0, self._reporter.out_of_reach_for(run.key) - before)

    def longest_stay(self, request: BaseRequest) -> float:
        """Seconds for which the run may be parked at most, even if its lock is still held."""
        options = self._consumer.connection.transport_options
        limit = request.delivery.visibility_timeout or read_visibility_timeout(options)
        if self._is_amqp:
            limit = known_ack_timeout(self._consumer, request.delivery.queue)
        # At the limit, the broker would deliver the message again.
        return max(0.0, min(limit / 3, _seconds_to_expiry(request)))

    def _remaining_wait_timeout(self, request: BaseRequest, uncounted: float = 0.0) -> float:
        """Seconds that the run may still wait. ``uncounted`` seconds of its wait do not count."""
        longest = longest_wait(self._consumer.app)
        timeout = options_of(request).lock_wait_timeout
        if timeout is not None:
            longest = min(longest, timeout)
        return max(0.0, longest - request.waiting.seconds() + uncounted)


def _seconds_to_expiry(request: BaseRequest) -> float:
    return request.expires.timestamp() - time.time() if request.expires else math.inf
