"""While a line moves fast, its next run goes to a spare slot early, and waits there *on deck*.

The run then acquires the lock in the round trip of its wake-up, without waiting for the main
process and the pool. If its turn does not come at once, it is parked again.

Celery takes a run on deck for one that has started, and this module makes up for that. It cannot
make up for an early acknowledgement, so only tasks with ``acks_late`` go on deck.

For up to 0.2 s, Celery's signals, events and ``inspect active`` still show the run as started. If
the worker stops or reconnects just then, a time limit of up to 10 s can be 10 s late, and a longer
one 0.2 s early. A child that freezes on deck can get the lock, and blocks it like a frozen holder.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from billiard.exceptions import TimeLimitExceeded, WorkerLostError
from celery.worker import state

from ..app.locks import AppLocks
from ..callers.results import RedeliverLocally
from ..celery_glue.internals import restart_time_limits
from ..locking.stores.base import BRIEF_HOLD
from ..locking.stores.terms import PLAIN
from .base_request import BaseRequest
from .dead_child import release_lock
from .waiting.parking import Parking, get_parking

#: Seconds. A lease counts from before the wait, which must take only a small part of it.
SHORTEST_TTL = 2.0
#: Seconds by which a short time limit is longer until this process hears of its run's turn.
#: By then, the run has given up on a store that hangs.
TIME_LIMIT_GRACE = 10.0


def may_go_on_deck(request: BaseRequest, parking: Parking | None) -> bool:
    """Whether a run with ``acks_late`` waits for a lock that each run releases at its end."""
    options = request.lock_options
    if not (parking and parking.has_deck and options and options.on_conflict == "wait"):
        return False
    is_held_longer = options.lock_min_hold_from_start or options.is_workflow
    return request.terms == PLAIN and not is_held_longer and options.lock_ttl >= SHORTEST_TTL


class DeckVisit:
    """One run's time on deck."""

    def __init__(self, consumer: Any) -> None:
        self._consumer = consumer
        self._locks = AppLocks.of(consumer.app)
        self._has_turn = False
        self.ticket = self._locks.shared.deck.issue()

    def note_slot(self, request: BaseRequest) -> None:
        """A child has taken the run, and the pool has started its time limits."""
        if self._has_turn:  # it has had to wait for its slot
            self.note_turn(request)
        else:
            restart_time_limits(request, TIME_LIMIT_GRACE)

    def note_turn(self, request: BaseRequest) -> None:
        """The lock was handed to the run, so its time limits count from now."""
        self._has_turn = True
        # Most runs have ended by then, and Celery would keep each cancelled timer until it is due.
        request.call_later(BRIEF_HOLD, partial(self._count_as_started, request))

    def _count_as_started(self, request: BaseRequest) -> None:
        if request.delivery.deck_ticket == self.ticket and request in state.active_requests:
            restart_time_limits(request)
            if not self._locks.shared.deck.is_unused(self.ticket):
                request.stop_waiting()

    def recall(self) -> None:
        """Have the child return the run, unless its body has begun."""
        self._locks.shared.deck.cancel(self.ticket)

    def takes_back(self, request: BaseRequest, error: BaseException) -> bool:
        """If a run has left its child before its body began, park it again, and return True."""
        self.recall()  # at a hard time limit, the pool has yet to kill the child
        was_killed = isinstance(error, (WorkerLostError, TimeLimitExceeded, SystemExit))
        # With new headers, it has found an outage, and needs a new owner token.
        has_returned = isinstance(error, RedeliverLocally) and not error.new_headers
        has_left_child = was_killed or has_returned
        if not has_left_child or not self._locks.shared.deck.is_unused(self.ticket):
            return False
        state.active_requests.discard(request)
        request.time_start = None
        request.is_in_pool = False
        is_revoked = request.revoked()  # or expired. Then Celery has ended it now
        if not is_revoked and (parking := get_parking(self._consumer)):
            if not self._consumer.task_consumer.consuming_from(request.delivery.queue):
                request.reject(requeue=True)
            elif parking.take_back(request):
                return True  # with its owner token, and any lock that a killed child has acquired
        # If the worker stops or has reconnected, the broker delivers the message again.
        state.task_ready(request)
        request.note_end(will_run_again=not is_revoked)
        if was_killed:
            self._locks.background.run(partial(release_lock, request, not is_revoked))
        return True
