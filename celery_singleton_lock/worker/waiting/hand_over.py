"""What happens when the store hands a lock to a parked run, which may have no free slot.

The store gives the run two seconds to take the lock. What the process does depends on its slots:

- With a free slot, the run goes to the pool, and takes the lock.
- Without one, it goes to the pool too, but declines the lock, so that other workers can have it.
- If enough runs of other locks wait in the pool like that, it stays parked, and declines too.
- If it has missed a turn that way before, it keeps this turn for a while: see ``Waiting.grace``.
- If it may overlap with others, it first waits :data:`SLOT_COMES_WITHIN` for the end of one.

Redis delivers the newest wake-up first, so those of several seats may come in any order. A run that
was handed a seat therefore stays parked until the earlier runs of its line have gone to the pool.
If their wake-ups do not come, it goes after :data:`SLOT_COMES_WITHIN`.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from itertools import islice, takewhile
from typing import Any

from ...locking.stores.base import announced_in
from .in_pool import ON_ITS_WAY_TO_A_SEAT, InPool
from .parked_runs import ParkedRuns, Waiter
from .report import REPORTED
from .reporter import WaitReporter

#: Seconds that a run which was handed a seat waits for a slot, before another worker gets the seat.
#: If a run of this worker has released that seat, its slot is free within this time.
SLOT_COMES_WITHIN = 0.025


@dataclass
class HandOver:
    """Looks after a run from its wake-up until it has a slot. Callers must not have the mutex."""

    _mutex: AbstractContextManager[Any]
    _timer: Any
    _parked: ParkedRuns
    _in_pool: InPool
    _reporter: WaitReporter
    #: The two steps by which a run leaves :class:`Parking`: under the mutex, and after it.
    _unpark: Callable[..., None]
    _to_pool: Callable[[Any], None]
    #: Owner token of a run that was handed a seat, and waits for a slot or for an earlier run → the
    #: lock key.
    _seated: dict[str, str] = field(default_factory=dict)

    def on_wakeup(self, key: str, word: str) -> None:
        """Act on a wake-up. ``word`` is the heir's owner token, or announces an expiry."""
        later, expires_in = self._timer.call_after, announced_in(word)
        if expires_in is not None:  # a report at that time has the store hand the lock over
            later(expires_in, self._reporter.report, (key,))
            return
        owner_token = word
        with self._mutex:
            if any(run.delivery.owner_token == owner_token for run in self._in_pool.with_turn(key)):
                return  # the last hand-over has expired, and the run still waits for a slot
            if owner_token in self._in_pool.with_limit.get(key, ()):
                # We have reported this run on its way. Pass the seat on if it does not take it.
                later(ON_ITS_WAY_TO_A_SEAT, self._reporter.decline, (key, owner_token))
                return
            waiter = self._parked.by_token.get(owner_token)
            stays_parked = waiter is not None and self._has_to_wait(waiter)
            if stays_parked:
                self._seated[owner_token] = key
                later(SLOT_COMES_WITHIN, self._stop_waiting, (owner_token,))
            else:
                self._seated.pop(owner_token, None)
        if not stays_parked:
            self._send_heir(key, owner_token)
        while self._seated and (next_heir := self._take_next_seated(key)):
            self._send_heir(key, next_heir)

    def _has_to_wait(self, heir: Waiter) -> bool:
        """Whether an heir waits for a slot, or for an earlier run. Needs the mutex."""
        if heir.request.terms.seats and self._parked.waiting_for(heir.key)[0] is not heir:
            return True
        return bool(heir.request.may_overlap and self._in_pool.free_slots <= 0)

    def _take_next_seated(self, key: str) -> str | None:
        """The owner token of the first run of a line, if that has a seat and need wait no more."""
        with self._mutex:
            first = next(iter(self._parked.waiting_for(key)), None)
            if first is None or first.owner_token not in self._seated or self._has_to_wait(first):
                return None
            del self._seated[first.owner_token]
            return first.owner_token

    def _stop_waiting(self, owner_token: str) -> None:
        """Celery's timer: a run that still waits with its seat goes to the pool, or gives it up.

        The earlier runs of its line that have a seat go first, even if they were woken after it.
        """
        with self._mutex:
            key = self._seated.pop(owner_token, None)
            if key is None:
                return
            own = self._parked.by_token.get(owner_token)
            ahead = takewhile(lambda other: other is not own, self._parked.waiting_for(key))
            tokens = (waiter.owner_token for waiter in ahead) if own else ()
            earlier = tuple(token for token in tokens if self._seated.pop(token, None))
        for token in (*earlier, owner_token):
            self._send_heir(key, token)

    def _send_heir(self, key: str, owner_token: str) -> None:
        """Send a run to the pool, because the store has handed the lock or a seat to it."""
        in_pool = self._in_pool
        with self._mutex:
            waiter = self._parked.by_token.get(owner_token)
            has_slot = waiter is not None and in_pool.has_slot(key, waiter.request)
            if waiter is None or (not has_slot and in_pool.lacks_slot(key)):
                # The run has left meanwhile, or an earlier one is first for the next slot.
                self._reporter.decline(key, owner_token)
                return
            request, grace = waiter.request, waiter.request.waiting.grace
            if not (has_slot or grace or in_pool.room_without_slot > 0):
                in_pool.behind[key] = None
                self._decline(key, request)
                return
            self._parked.lines[waiter.key].hand_overs += 1
            if grace:
                in_pool.turns[owner_token] = key, request
                self._timer.call_after(grace, self._end_turn, (owner_token,))
            elif not has_slot:
                self._give_way(key, request)
            elif in_pool.is_solo and request.may_overlap:
                in_pool.without_slot[key] = request  # its end brings the next report
            self._unpark(waiter, is_heir=has_slot or grace > 0, was_woken=True)
            if request.may_overlap and self._is_report_running_out(key):  # its end may be too late
                self._reporter.report(key)
        self._to_pool(request)

    def _end_turn(self, owner_token: str) -> None:
        """Celery's timer: if a run that keeps its turn still has no slot, let others go first."""
        with self._mutex:
            key, request = self._in_pool.turns.pop(owner_token, ("", None))
            if request and request.time_start is None:
                self._give_way(key, request)

    def _give_way(self, key: str, request: Any) -> None:
        """Let other workers have the lock until this run has a slot. It keeps its place in line."""
        self._in_pool.without_slot.setdefault(key, request)
        self._decline(key, request)

    def _decline(self, key: str, request: Any) -> None:
        self._in_pool.lacked_slot_at = time.monotonic()
        self._reporter.report(key)
        self._reporter.decline(key, request.delivery.owner_token)

    def call_up(self, count: int) -> None:
        """Put up to so many locks in line again that were left to others. Needs the mutex."""
        for key in list(islice(self._in_pool.behind, max(0, count))):
            del self._in_pool.behind[key]
            self._reporter.report(key)

    def _is_report_running_out(self, key: str) -> bool:
        """Whether the store has woken more than half of the runs that a report can name."""
        line = self._parked.lines.get(key)
        return line is not None and line.hand_overs > REPORTED / 2

    def note_start(self, request: Any, key: str) -> None:
        """Note that a run which may overlap has a slot. Later runs need not wait for its end."""
        with self._mutex:
            if self._in_pool.without_slot.get(key) is request and not self._in_pool.is_solo:
                del self._in_pool.without_slot[key]
                self._reporter.report(key)

    def note_end(self, request: Any, key: str) -> tuple[str, str] | None:
        """Note that a run has left the pool, and report the waiting runs to the store if needed.

        Returns:
            The wake-up of a run that has a seat, and is to get the free slot; ``None`` if none has.
        """
        with self._mutex:
            self._in_pool.remove(key, request)
            had_no_slot = self._in_pool.without_slot.get(key) is request
            if had_no_slot:
                del self._in_pool.without_slot[key]
            had_turn = self._in_pool.turns.pop(request.delivery.owner_token, None)
            line = self._parked.lines.get(key)
            is_due = line and (had_no_slot or line.is_left_free or self._is_report_running_out(key))
            if had_turn or is_due:
                self._reporter.report(key)
            self.call_up(min(2, self._in_pool.room_without_slot))  # one may be held elsewhere
            seated = next(iter(self._seated), "")
            return (self._seated.pop(seated), seated) if seated else None
