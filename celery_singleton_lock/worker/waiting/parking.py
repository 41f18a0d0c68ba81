"""Runs that wait for their lock without a slot: held back in the worker's main process.

The main process treats such a run as Celery treats one whose eta is still to come: it does not
acknowledge the message. Other messages still arrive, because the prefetch count is raised by one
for each run that is held back. Where that does not help, :mod:`.quotas` does. When the lock is
released, the store calls the run, and the run goes to the pool.

Two kinds of runs are held back:

- A run that has met the held lock before.
- A new run under the policy "wait", if the runs in the pool fill its lock, or if one was held back
  for that lock a moment ago.

All other runs go to the pool at once, which costs nothing. So does a new run for which the lock may
be kept. It has to take the lock itself, because no release would ever call it.
"""

from __future__ import annotations

import logging
import os
import secrets
import time
from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from queue import SimpleQueue
from typing import Any, NamedTuple

from celery import bootsteps
from celery.concurrency import solo
from celery.worker import state

from ...app.events import LONG_WAIT, about, emit
from ...app.locks import AppLocks
from ...escaping import known_as, logger_of
from ...internals import note_timer_entry
from ...locking.store_lease import HEARTBEAT_INTERVAL
from ...locking.stores.base import ParkedRun, Place, announced_in, limit_in
from ...messages.broker import visibility_timeout_in
from ...mutexes import new_mutex
from ...options.lock_options import is_enabled, longest_wait
from ...options.policies import LONGEST_DELAY
from ...signals import lock_refused
from ..brokers.ack_timeout import ack_timeout_of, go_on_after_timeouts
from ..brokers.prefetch import PrefetchRotation, counts_per_consumer
from ..brokers.redis_restore import EarlyReturnStep
from ..brokers.tls_buffer import TlsBuffer
from .in_pool import ON_ITS_WAY_TO_A_SEAT, InPool
from .reporter import WaitReporter
from .stalls import StallCheck

logger = logger_of(__name__)

#: How many runs one process holds back at most. They take about 100 MB. Others wait in their queue.
MOST_PARKED = 10_000
#: How many waiting runs of a lock the store knows. More than it can call between two reports.
REPORTED = 10
#: With a ``lock_limit``, the store knows a further run for each free slot, up to so many in all.
MOST_REPORTED = 100
#: Seconds for which a lock counts as contended after a run was held back for it. New runs are held
#: back at once meanwhile.
CONTENDED_FOR = 5.0
#: How many contended locks are remembered before the process looks which of them still are.
REMEMBERED = 1000
#: Seconds that a run which was handed a seat waits for a slot, before another worker gets the seat.
#: If a run of this worker has released that seat, its slot is free within this time.
SLOT_COMES_WITHIN = 0.025
#: Seconds before the end of a run's wait in which its process does not doze. If the store has
#: fallen silent, a report finds that out in this time, and the outage does not count as waiting.
ALERT_AT_THE_END = 3.0


class _Waiter(NamedTuple):
    """A run that is held back. The run with the lowest number goes first."""

    number: int
    owner_token: str
    request: Any
    #: Celery's timer entry. When it is due, the run goes to the pool, and asks for its lock there.
    entry: Any
    #: Seconds for which the lock had been out of reach when the run was held back; see
    #: :meth:`WaitReporter.out_of_reach_for`.
    out_of_reach_before: float
    #: When the run has to leave even without its lock, by the monotonic clock.
    until: float


def _as_parked(request: Any) -> ParkedRun:
    """A run as the store knows it while it waits."""
    delivery, task_id = request.delivery, known_as(request.id)
    number = request.waiting.place or delivery.number
    return ParkedRun(number, delivery.owner_token, task_id, request.call_fingerprint)


class Parking:
    """The runs that a worker's main process holds back during one connection to the broker.

    Args:
        consumer: Celery's consumer.
        locks: The app's locks.
    """

    def __init__(self, consumer: Any, locks: AppLocks) -> None:
        self._consumer, self._locks = consumer, locks
        #: Lock key → the runs that wait for it here, in order.
        self._lines: dict[str, list[_Waiter]] = {}
        self._by_token: dict[str, tuple[str, _Waiter]] = {}
        self._in_pool = InPool(consumer)
        #: Whether bodies run in the main loop, which then cannot answer the store's calls.
        self._is_solo = isinstance(consumer.pool, solo.TaskPool)
        self._contended_until: dict[str, float] = {}
        #: Lock key → how many runs the store has called since our last report of waiting runs.
        self._handoffs: Counter[str] = Counter()
        #: Locks that the store may have left free, because we reported a run on its way to them.
        self._left_free: set[str] = set()
        #: Lock key → a run that was called when there was no slot, and waits for one. With the
        #: solo pool, also a run that has the only slot while others may get the lock.
        self._without_slot: dict[str, Any] = {}
        #: Owner token of a run that was handed a seat, and waits here for a slot → the lock key.
        self._seated: dict[str, str] = {}
        #: Owner token → lock key and run, for runs that keep their turn while they wait in the pool
        #: for a slot, because they have missed one before.
        self._awaiting_slot: dict[str, tuple[str, Any]] = {}
        #: Owner tokens of runs that have met a pause while their lock may be kept for them.
        self._paused_holders: set[str] = set()
        #: Whether the timer that repeats the reports to the store is set.
        self._has_heartbeat = False
        # Our own threads report runs and hear of calls, while Celery's event loop or its threads
        # receive and end runs.
        self._mutex = new_mutex()
        # Each connection has a new mailbox, because the broker delivers again what was held back
        # during the last one.
        self._reporter = WaitReporter(
            locks,
            secrets.token_hex(8),
            self._parked,
            self._on_wakeup,
            consumer.hostname,
            self._is_solo,
        )
        self._wakeups: SimpleQueue[tuple[str, str]] = SimpleQueue()
        self._pipe: tuple[int, int] | None = None
        self._is_amqp = consumer.connection.transport.driver_type == "amqp"
        look_again = partial(consumer.call_soon, self.send_without_lock)
        self._stall_check = StallCheck(locks, look_again, self._reporter.dozes)
        self._quotas = PrefetchRotation(consumer) if counts_per_consumer(consumer) else None
        self._tls_buffer = TlsBuffer(consumer) if self._is_amqp else None
        self._most = MOST_PARKED
        if eta_limit := consumer.app.conf.get("worker_eta_task_limit"):
            self._most = min(self._most, eta_limit - consumer.initial_prefetch_count)

    @property
    def is_in_use(self) -> bool:
        """Whether :meth:`note_end` has to hear of runs that end."""
        in_pool = self._without_slot or self._awaiting_slot or self._in_pool.with_limit
        return bool(self._lines or in_pool)

    def on_arrival(self, request: Any, key: str | None) -> tuple[int, bool]:
        """Two fields for the :class:`Delivery` of a message that has just come.

        ``number`` is the run's place in line: its arrival, in µs by the store's clock.
        ``can_be_parked`` is whether this process may hold it back until its lock is free.
        """
        number = int((time.time() + self._locks.clock_ahead) * 1_000_000)
        # Celery sends runs with a rate limit to the pool in another way, without a question to us.
        can_be_parked = self._consumer.task_buckets.get(request.task.name) is None
        if self._is_solo and request.waiting.missed_turns:
            can_be_parked = False  # while a body blocks this process, it could not keep the turn
        if key not in self._lines:
            return number, can_be_parked and len(self._by_token) < self._most
        with self._mutex:
            line, place = self._lines.get(key), request.waiting.place or number
            is_earlier = line and place < line[-1].number  # then the last run has to make room
            can_be_parked &= bool(len(self._by_token) < self._most or is_earlier)
            goes_to_pool = not can_be_parked or (request.eta and request.waiting.place)
            if line and place > line[0].number and goes_to_pool:
                self._in_pool.polling.add(request)
        return number, can_be_parked

    def try_park(self, request: Any) -> bool:
        """Hold back a run that Celery would send to the pool, if it has to wait for its lock.

        Returns:
            Whether it is held back now.
        """
        delivery, options = request.delivery, request.lock_options
        key, waits = delivery.key, options is not None and options.on_conflict == "wait"
        if not (key and delivery.can_be_parked and (waits or request.waiting.place)):
            return False
        # The message has come back so often that its queue may soon drop it.
        if delivery.is_to_be_sent_anew and request.delivery_info["redelivered"]:
            return False  # if its lock is held, the run itself sends its message anew
        with self._mutex:
            is_new, limit = not request.waiting.place, limit_in(delivery.owner_token)
            # A new run waits here only if its lock is in demand. If the lock may be kept for it, it
            # goes to the pool and takes the lock itself, because no release would ever call it.
            if is_new and (request.may_have_its_lock or not self._is_contended(key, limit)):
                self._in_pool.add(key, request)
                return False
            if limit == 1 or not is_new:  # or a stream of runs would wait beside free seats
                self._note_contention(key)
            self._park(request, key)
            # Hold back the earliest runs. If one of them had to poll, the lock would wait for it.
            last = self._lines[key][-1].request if len(self._by_token) > self._most else None
            if last:
                self._in_pool.polling.add(last)
        if last:
            self.send_without_lock(last)
        return True

    def _note_contention(self, key: str) -> None:
        """Mark a lock as contended for a while. If there are many marks, drop the expired ones."""
        now, until = time.monotonic(), self._contended_until
        if len(until) > REMEMBERED:
            for each in [each for each, when in until.items() if when <= now]:
                del until[each]
        until[key] = now + CONTENDED_FOR

    def _is_contended(self, key: str, limit: int) -> bool:
        """Whether runs wait for this lock, or did so lately, or the runs in the pool fill it."""
        was_parked = self._contended_until.get(key, 0.0) > time.monotonic()
        has_line = limit > 1 and key in self._lines  # new runs with a limit leave no mark
        return was_parked or has_line or self._in_pool.fills(key, limit)

    def _first_of(self, line: list[_Waiter]) -> list[_Waiter]:
        """The runs of a line that the store gets to know: more than it can call at once."""
        if self._is_solo:  # while one run has the slot, a seat for the next one would be idle
            ends = (n for n, each in enumerate(line[:REPORTED], 1) if each.request.may_overlap)
            return line[: next(ends, REPORTED)]
        limit = max((limit_in(each.owner_token) for each in line[:2]), default=1)
        at_once = min(limit, max(0, self._in_pool.free_slots)) if limit > 1 else 0
        return line[: min(REPORTED + at_once, MOST_REPORTED)]

    def _park(self, request: Any, key: str) -> None:
        """Put a run in this process's line for its lock. The caller has the mutex.

        A timer sends the run to the pool if the store does not hand it the lock in time.
        """
        self._log_conflict(request, key)
        # A run that has met a paused lock comes back with its waiting time reset.
        meets_pause = bool(request.waiting.requeues) and request.waiting.since is None
        place = Place(request.waiting.place or request.delivery.number, request.waiting.served)
        request.waiting = request.waiting.at_conflict(place).with_logged("wait")
        # Treat it as Celery treats a run with an eta: it takes no slot, and one more may come.
        state.reserved_requests.discard(request)
        state.requests.pop(request.id, None)
        if hasattr(state, "task_scheduled"):  # new in Celery 5.7
            state.task_scheduled(request)
        self._consumer.qos.increment_eventually()
        longest, patience = self._longest_stay(request), self._patience(request)
        if meets_pause:
            # By then, the store has told us whether the lock is still paused.
            patience = max(patience, 2 * HEARTBEAT_INTERVAL)
            if request.may_have_its_lock:
                self._paused_holders.add(request.delivery.owner_token)
        entry = self._set_timer(request, key, min(longest, patience))
        token, before = request.delivery.owner_token, self._reporter.out_of_reach_for(key)
        until = time.monotonic() + longest
        waiter = _Waiter(place.number, token, request, entry, before, until)
        line = self._lines.setdefault(key, [])
        insort(line, waiter)
        self._by_token[waiter.owner_token] = key, waiter
        self._reporter.dozes.end(key)  # the next report has to count this run
        if waiter in self._first_of(line):
            self._reporter.report(key)
        if not self._has_heartbeat:
            self._has_heartbeat = True
            self._consumer.timer.call_after(HEARTBEAT_INTERVAL, self._on_heartbeat)

    def _on_heartbeat(self) -> None:
        """Celery's timer while runs wait: report them again, or the store would drop them.

        It also checks on runs that are stuck in the pool, or have waited for long.
        """
        with self._mutex:
            is_stuck = self._in_pool.is_stuck
            stuck = tuple(key for key, run in self._without_slot.items() if is_stuck(run))
            for key in stuck:  # let the runs that still wait here have the lock meanwhile
                del self._without_slot[key]
                self._reporter.report(key)
            # Report these again: the run may be on its way no more, or need a new hand-over.
            for key in (*self._left_free, *(key for key, _ in self._awaiting_slot.values())):
                self._reporter.dozes.end(key)
            paused_holders = tuple(self._by_token[each] for each in self._paused_holders)
        for key, waiter in paused_holders:
            # No release would call a run whose lock is kept for it. After the pause, it has to ask.
            if not self._reporter.is_out_of_reach(key):
                self.send_without_lock(waiter.request)
        self._reporter.heartbeat()  # also once after the last run has left, to end the listeners
        if self._stall_check.is_due:
            self._stall_check.look(self._waiting_for(LONG_WAIT))
        with self._mutex:
            self._has_heartbeat = bool(self._lines or self._awaiting_slot)
        if self._has_heartbeat:
            self._consumer.timer.call_after(HEARTBEAT_INTERVAL, self._on_heartbeat)

    def _waiting_for(self, seconds: float) -> dict[str, list[Any]]:
        """Lock key → first runs in line here, if the first has waited for over ``seconds``.

        For :mod:`.long_waits`, which looks whether these locks can come at all.
        """
        with self._mutex:
            first = {
                key: [each.request for each in line[:REPORTED]] for key, line in self._lines.items()
            }
        return {key: runs for key, runs in first.items() if runs[0].waiting.seconds() > seconds}

    def _log_conflict(self, request: Any, key: str) -> None:
        """Log that a run waits in line. Only the first time, also send ``lock_refused``."""
        task, task_id, waiting = request.task, known_as(request.id), request.waiting
        is_first_time = not waiting.logged.startswith("wait")
        level = logging.INFO if is_first_time else logging.DEBUG
        log_args = task.name, task_id, key
        logger.log(level, "Task %s[%s] waits in line for %s", *log_args, extra=about(*log_args))
        if is_first_time:
            how_long = {"waited": waiting.seconds(), "requeues": waiting.requeues}
            options = request.lock_options
            emit(lock_refused, task, options, task_id, key, outcome="wait", **how_long)

    def _set_timer(self, request: Any, key: str, seconds: float) -> Any:
        """Schedule the end of a held-back run's wait, and return Celery's timer entry."""
        if seconds > ALERT_AT_THE_END + HEARTBEAT_INTERVAL:
            seconds -= ALERT_AT_THE_END  # _send_when_due() sets another timer for the rest
        else:
            self._reporter.dozes.end(key, alert_for=seconds)
        entry = self._consumer.timer.call_after(seconds, self._send_when_due, (request,))
        note_timer_entry(request, entry)
        return entry

    def _longest_stay(self, request: Any) -> float:
        """Seconds for which the run may be held back at most, even if its lock is still held."""
        limit = visibility_timeout_in(self._consumer.connection.transport_options)
        if self._is_amqp:
            limit = ack_timeout_of(self._consumer)
        longest = limit / 3  # at the limit, the broker would deliver the message again
        if request.expires:
            longest = min(longest, request.expires.timestamp() - time.time())
        return max(0.0, longest)

    def _patience(self, request: Any, uncounted: float = 0.0) -> float:
        """Seconds that the run may still wait. ``uncounted`` seconds of its wait do not count."""
        longest = longest_wait(self._consumer.app)
        timeout = request.lock_options and request.lock_options.lock_wait_timeout
        if timeout is not None:
            longest = min(longest, timeout)
        return max(0.0, longest - request.waiting.seconds() + uncounted)

    def _uncounted(self, key: str, waiter: _Waiter) -> float:
        """Seconds that the run has waited here while no run could get the lock."""
        return max(0.0, self._reporter.out_of_reach_for(key) - waiter.out_of_reach_before)

    def _send_when_due(self, request: Any) -> None:
        """Celery's timer: the run has waited long enough, and has to ask for its lock in a slot.

        If no run could get the lock for a part of that time, the run waits here for longer.
        """
        with self._mutex:
            key, waiter = self._by_token.get(request.delivery.owner_token, ("", None))
            if waiter is None:
                return
            left = self._patience(request, self._uncounted(key, waiter))
            if self._reporter.is_out_of_reach(key):
                left = max(left, LONGEST_DELAY)
            left = min(left, waiter.until - time.monotonic())
            if left > 0:
                line = self._lines[key]
                rescheduled = waiter._replace(entry=self._set_timer(request, key, left))
                line[bisect_left(line, waiter)] = rescheduled
                self._by_token[waiter.owner_token] = key, rescheduled
                return
        self.send_without_lock(request, is_due=True)

    def send_without_lock(self, request: Any, is_due: bool = False) -> None:
        """Send a run that is held back to the pool, although its lock was not handed to it.

        There, it asks for the lock again, and its policy decides. If it was revoked or has expired,
        Celery drops it on the way. ``is_due`` means that the run's own timer is the caller.
        """
        with self._mutex:
            found = self._by_token.get(request.delivery.owner_token)
            if found is None:
                return
            key, waiter = found
            if not is_due:  # with gevent, a due entry is the greenlet that runs this very code
                self._forget(waiter.entry)
            was_reported = waiter in self._first_of(self._lines[key])
            self._take_out(key, waiter)
            if was_reported:  # in the store's line, it would keep later runs from free seats
                self._reporter.report(key)
        self._to_pool(request)

    def note_start(self, request: Any, key: str) -> None:
        """Note that a run which may overlap has a slot. Later runs need not wait for its end."""
        with self._mutex:
            if self._without_slot.get(key) is request and not self._is_solo:
                del self._without_slot[key]
                self._reporter.report(key)

    def note_refusal(self, key: str) -> None:
        """Note that a run with a limit went back to its queue, so that new runs wait here."""
        with self._mutex:
            self._note_contention(key)

    def note_end(self, request: Any, key: str) -> None:
        """Note that a run has left the pool, and report the waiting runs to the store if needed.

        The store needs a new report in three cases: it handed this run the lock while no slot was
        free, it may have left the lock free for a run on its way, or it has handed the lock to more
        than half of the :data:`REPORTED` runs that a report can name.
        """
        with self._mutex:
            self._in_pool.remove(key, request)
            had_no_slot = self._without_slot.get(key) is request
            if had_no_slot:
                del self._without_slot[key]
            needs_report = (
                had_no_slot or key in self._left_free or self._handoffs[key] > REPORTED / 2
            )
            had_turn = self._awaiting_slot.pop(request.delivery.owner_token, None)
            if had_turn or (key in self._lines and needs_report):
                self._reporter.report(key)
            seated = next(iter(self._seated), "")
            its_key = self._seated.pop(seated, "")
        if seated:  # it gets the slot of the run that has left
            self._on_wakeup(its_key, seated)

    # --- what the store says ---

    def _on_wakeup(self, key: str, owner_token: str) -> None:
        """Called in a thread: the store has handed the lock to this run, for two seconds.

        If Celery has an event loop, wake it through the pipe to start the run. Else do so from
        here.
        """
        with self._mutex:
            if self._pipe:
                self._wakeups.put((key, owner_token))
                with suppress(OSError):  # the pipe is full, so the loop will look anyway
                    os.write(self._pipe[1], b".")
                return
        self._handle_wakeup(key, owner_token)

    def attach_to_loop(self, hub: Any) -> None:
        """Handle the store's handovers of locks in Celery's event loop from now on.

        The thread that listens for them wakes the loop through a pipe.
        """
        if self._pipe is None:
            self._pipe = os.pipe()
            for each in self._pipe:
                os.set_blocking(each, False)
        hub.add_reader(self._pipe[0], self._drain_wakeups)

    def _drain_wakeups(self) -> None:
        """In the event loop: empty the wake-up pipe, and start the runs that were handed a lock."""
        if self._pipe:
            with suppress(BlockingIOError):
                os.read(self._pipe[0], 1 << 16)
        while not self._wakeups.empty():
            self._handle_wakeup(*self._wakeups.get())

    def _handle_wakeup(self, key: str, owner_token: str) -> None:
        """Act on the store's word: it has handed the lock to a run, or a kept lock expires soon."""
        later, expires_in = self._consumer.timer.call_after, announced_in(owner_token)
        if expires_in is not None:
            later(
                expires_in, self._reporter.report, (key,)
            )  # our report has the store hand it over
            return
        with self._mutex:
            if any(run.owner_token == owner_token for run in self._with_turn(key)):
                return  # the last hand-over has expired, and the run still waits for a slot
            if owner_token in self._in_pool.with_limit.get(key, ()):
                # We have reported this run on its way. Pass the seat on if it does not take it.
                later(ON_ITS_WAY_TO_A_SEAT, self._reporter.decline, (key, owner_token))
                return
            found = self._by_token.get(owner_token)
            if found and found[1].request.may_overlap and self._in_pool.free_slots <= 0:
                self._seated[owner_token] = key
                later(SLOT_COMES_WITHIN, self._stop_waiting_for_slot, (owner_token,))
                return
        self._send_heir(key, owner_token)

    def _stop_waiting_for_slot(self, owner_token: str) -> None:
        """Celery's timer: if the run still has its seat and no slot, it gives up the seat."""
        with self._mutex:
            key = self._seated.pop(owner_token, "")
        if key:
            self._send_heir(key, owner_token)

    def _send_heir(self, key: str, owner_token: str) -> None:
        """Send a run to the pool, because the store has handed the lock or a seat to it."""
        with self._mutex:
            found = self._by_token.get(owner_token)
            has_slot = found is not None and self._in_pool.has_slot(key, found[1].request)
            if found is None or (not has_slot and key in self._without_slot):
                # The run has left meanwhile, or an earlier one is first for the next slot.
                self._reporter.decline(key, owner_token)
                return
            request = found[1].request
            self._handoffs[key] += 1
            grace = request.waiting.grace
            if grace:
                self._awaiting_slot[owner_token] = key, request
                self._consumer.timer.call_after(grace, self._give_way, (owner_token,))
            elif not has_slot:
                # Let the runs of other workers have the lock until this one has a slot. It keeps
                # its place in line.
                self._without_slot[key] = request
                self._reporter.report(key)
                self._reporter.decline(key, owner_token)
            elif self._is_solo and request.may_overlap:
                self._without_slot[key] = request  # its end brings the next report
            self._forget(found[1].entry)
            self._take_out(*found, is_heir=has_slot or grace > 0, was_woken_without_slot=True)
            if (
                request.may_overlap and self._handoffs[key] > REPORTED / 2
            ):  # its end may come too late
                self._reporter.report(key)
        self._to_pool(request)

    def _with_turn(self, key: str) -> list[ParkedRun]:
        """The runs that keep their turn for this lock, and still wait for a slot."""
        runs = (run for its_key, run in self._awaiting_slot.values() if its_key == key)
        return [_as_parked(run) for run in runs if run.time_start is None]

    def _give_way(self, owner_token: str) -> None:
        """Celery's timer: if a run that keeps its turn still has no slot, let others go first."""
        with self._mutex:
            key, request = self._awaiting_slot.pop(owner_token, ("", None))
            if request and request.time_start is None:
                self._without_slot.setdefault(key, request)
                self._reporter.report(key)
                self._reporter.decline(key, owner_token)

    def _to_pool(self, request: Any) -> None:
        """Send a run to the pool. The caller must not have the mutex.

        Some pools wait here for a free slot. The run that frees it needs the mutex to end.
        """
        if self._pipe is None:  # no event loop: do not block the thread that listens to the store
            self._consumer.timer.call_after(0, self._consumer.apply_eta_task, (request,))
            return
        try:
            self._consumer.apply_eta_task(request)
        except Exception:
            log_args = request.name, known_as(request.id)
            logger.exception(
                "Task %s[%s] was not sent to the pool", *log_args, extra=about(*log_args)
            )

    def _forget(self, entry: Any) -> None:
        """Cancel the timer entry of a run that was held back."""
        self._consumer.timer.cancel(entry)
        with suppress(AttributeError):  # with gevent, the entry is a greenlet, and gone by now
            entry.args = ()  # frees the request: kombu keeps the entry until it would be due

    def _take_out(
        self, key: str, waiter: _Waiter, is_heir: bool = False, was_woken_without_slot: bool = False
    ) -> None:
        """Remove a run from its line here, and prepare it for the pool. The caller has the mutex.

        ``was_woken_without_slot`` means that the lock was handed to it, and ``is_heir`` that it
        has not declined it. Time in which the lock was paused, or Redis down, is not in its waiting
        time.
        """
        del self._by_token[waiter.owner_token]
        self._paused_holders.discard(waiter.owner_token)
        line = self._lines[key]
        line.remove(waiter)
        # While the line moves, the store would only have to rouse this process again.
        self._reporter.dozes.end(key, alert_for=HEARTBEAT_INTERVAL)
        uncounted = self._uncounted(key, waiter)
        if not line:
            self._reporter.forget(key)
            del self._lines[key]
            del self._handoffs[key]
            self._left_free.discard(key)
        request = waiter.request
        if request not in self._in_pool.polling:
            self._in_pool.add(key, request, is_heir)
        request.waiting = request.waiting.without(uncounted)
        request.prepare_for_pool(was_woken_without_slot)

    def _parked(self, key: str) -> tuple[list[ParkedRun], bool, int]:
        """Make the report that :class:`WaitReporter` sends to the store for a lock.

        This also resets the count of handovers since the last report, and notes whether the store
        may leave the lock free for a run on its way.

        Returns:
            The first runs that wait for it here; whether a run of this process is about to take it;
            and how many runs wait for it here in all.
        """
        with self._mutex:
            # While a run that was handed this lock waits for a slot, leave it to other workers.
            line = [] if key in self._without_slot else self._lines.get(key, [])
            runs = [_as_parked(each.request) for each in self._first_of(line)]
            # Earlier runs that are about to ask for a seat come first. Otherwise, the store would
            # give their seats to the runs that wait here.
            asking = map(_as_parked, self._in_pool.on_their_way_to_seats(key))
            ahead = sorted(each for each in asking if runs and each < runs[0])
            ahead += self._with_turn(key)
            is_one_on_its_way = self._in_pool.is_one_on_its_way(key)
            is_left_free = (is_one_on_its_way or ahead) and key in self._lines
            (self._left_free.add if is_left_free else self._left_free.discard)(key)
            self._handoffs.pop(key, None)
            return sorted(ahead + runs), is_one_on_its_way, len(ahead) + len(line)

    def place_of(self, task_id: str) -> dict[str, Any]:
        """The lock key and the number with which this run waits here; empty if it does not."""
        with self._mutex:
            found = (
                {"key": key, "number": waiter.number}
                for key, waiter in self._by_token.values()
                if known_as(waiter.request.id) == task_id
            )
            return next(found, {})

    def ahead_of(self, key: str, number: int) -> int:
        """How many runs wait here for this lock with a lower number."""
        with self._mutex:
            return sum(waiter.number < number for waiter in self._lines.get(key, ()))

    def close(self) -> None:
        """Forget all runs that are held back. The broker delivers them again."""
        with self._mutex:
            for _, waiter in self._by_token.values():
                self._forget(waiter.entry)
            self._by_token.clear()
            self._lines.clear()
            self._paused_holders.clear()
            self._awaiting_slot.clear()
        if self._quotas:
            self._quotas.close()
        if self._tls_buffer:
            self._tls_buffer.close()
        self._reporter.close()
        with self._mutex:
            pipe, self._pipe = self._pipe, None
        if pipe:
            if self._consumer.hub:
                self._consumer.hub.remove_reader(pipe[0])
            for each in pipe:
                os.close(each)


class ParkingStep(bootsteps.StartStopStep):
    """Celery's consumer gets a new :class:`Parking` with each connection to the broker."""

    requires = (EarlyReturnStep,)  # so runs leave their lines before their messages are requeued

    def include_if(self, consumer: Any) -> bool:
        """Leave this step out if ``singleton_enabled`` is False."""
        return is_enabled(consumer.app)

    def start(self, consumer: Any) -> None:
        """Set up what holds runs back, now that the consumer has a new connection."""
        # Otherwise, Celery would lower the prefetch count after the next connection loss. It would
        # then raise it again to a number that leaves out the messages that are held back, by us or
        # for their eta.
        consumer.app.conf.worker_enable_prefetch_count_reduction = False
        consumer.singleton_parking = Parking(consumer, AppLocks.of(consumer.app))
        go_on_after_timeouts(consumer)

    def stop(self, consumer: Any) -> None:
        """Let go of the held-back runs, because the connection is gone or the worker stops."""
        parking, consumer.singleton_parking = parking_of(consumer), None
        if parking:
            parking.close()

    def register_with_event_loop(self, consumer: Any, hub: Any) -> None:
        """Celery's hook for each connection: have its loop start the runs that get their lock."""
        consumer.singleton_parking.attach_to_loop(hub)


def parking_of(consumer: Any) -> Parking | None:
    """The :class:`Parking` of this consumer; ``None`` if it has none."""
    return getattr(consumer, "singleton_parking", None)


@contextmanager
def asked_before_the_pool(consumer: Any) -> Iterator[None]:
    """Have strategies that Celery makes in this block ask :class:`Parking` about each run.

    A strategy receives the messages of one task, and sends their runs to the pool. It keeps the
    handler that the consumer has when the strategy is made.
    """
    to_pool = consumer.on_task_request

    def handle(request: Any) -> None:
        parking = parking_of(consumer)
        if not (parking and parking.try_park(request)):
            consumer.on_task_request(request)

    consumer.on_task_request = handle
    try:
        yield
    finally:
        consumer.on_task_request = to_pool
