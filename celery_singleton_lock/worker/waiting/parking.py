"""Which runs are parked in the worker's main process, and how they enter and leave.

The main process treats a parked run as Celery treats one whose eta is still to come: it does not
acknowledge the message. Other messages still arrive, because the prefetch count is raised by one
for each parked run: see :mod:`.intake`. When the lock is released, the store wakes the run, and the
run goes to the pool. Only the front of a long line is parked: see :mod:`.overflow`.

Two kinds of runs are parked:

- A run that has found the lock held before.
- A new run under the policy "wait", if the runs in the pool fill its lock, or if one was parked
  for that lock a moment ago.

All other runs go to the pool at once, which costs nothing. So does a new run for which the lock may
be kept. It has to take the lock itself, because no release would ever wake it.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from celery.worker import state

from ...app.commands import celery_command
from ...app.events import log_fields
from ...app.locks import AppLocks
from ...escaping import get_logger, task_id_str
from ...locking.store_lease import HEARTBEAT_INTERVAL
from ...locking.stores.base import ParkedRun, Place
from ...locking.stores.terms import Terms
from ...messages.delivery import publish_time, read_message_id
from ...mutexes import new_mutex
from ...state import consumer_state
from ..backlog.fetcher import MOST_FETCHED
from ..backlog.mover import Mover
from ..backlog.stopping import hand_back_all, leave_queue
from ..brokers.base import fetched_from
from ..brokers.prefetch import PrefetchRotation, counts_per_consumer
from ..brokers.tls_buffer import TlsBuffer
from .contention import ContendedLocks
from .flood import FloodReports
from .hand_over import HandOver
from .heartbeat import Heartbeat
from .in_pool import InPool
from .intake import BUSY_FOR, Intake
from .notices import log_wait, warn_of_priority
from .overflow import Overflow, has_waiting_tasks
from .parked_runs import MOST_BYTES, ParkedRuns, Waiter
from .report import make_report, to_report
from .reporter import WaitReporter
from .stalls import StallCheck
from .timers import WaitTimers
from .wakeups import WakeupPipe

logger = get_logger(__name__)

#: How many runs one process parks at most. They take about 100 MB.
MOST_PARKED = 10_000
#: Seconds for which a redelivered run is taken to have waited, if its lock has a backlog and its
#: message does not say when it was published. It has to be ahead of that backlog.
AHEAD_OF_A_BACKLOG = 86400


class Parking:
    """The runs that a worker's main process parks during one connection to the broker.

    Args:
        consumer: Celery's consumer.
        locks: The app's locks.
    """

    def __init__(self, consumer: Any, locks: AppLocks) -> None:
        self._consumer, self._locks = consumer, locks
        # Our own threads report runs and receive wake-ups, while Celery's event loop or its threads
        # receive and end runs.
        self._mutex = new_mutex()
        self._parked, self._in_pool = ParkedRuns(), InPool(consumer)
        self._contended = ContendedLocks()
        self._wakeups = WakeupPipe(self._mutex, self._on_wakeup)
        # The process has a new name with each connection, because the broker delivers again what
        # was parked during the last one.
        name, is_solo = secrets.token_hex(8), self._in_pool.is_solo
        self._reporter = WaitReporter(
            locks, name, self._make_report, self._wakeups.put, consumer.hostname, is_solo
        )
        shared = self._mutex, consumer.timer, self._parked, self._in_pool, self._reporter
        self._hand_over: HandOver = HandOver(*shared, self._unpark, self._to_pool)
        self._timers = WaitTimers(consumer, self._reporter, self._send_when_due)
        self._flood = FloodReports(self._mutex, consumer.timer, self._contended, self._reporter)
        intake = self._intake = Intake(consumer, self._mutex, self._in_pool, self._has_no_memory)
        self._rotation = None
        if counts_per_consumer(consumer):
            self._rotation = PrefetchRotation(
                consumer, lambda: bool(intake.counted) or self._mover.is_behind
            )
        is_amqp = consumer.connection.transport.driver_type == "amqp"
        self._tls_buffer = TlsBuffer(consumer) if is_amqp else None
        most, fetched = MOST_PARKED, MOST_FETCHED if has_waiting_tasks(consumer.app) else 0
        if eta_limit := consumer.app.conf.get("worker_eta_task_limit"):  # both count against it
            room = eta_limit - consumer.initial_prefetch_count
            fetched = min(fetched, max(1, room // 4))
            most = min(most, room - fetched)
        self._mover: Mover = Mover(
            consumer, self._wakeups.call, fetched, lambda b: self.overflow.give_back(b)
        )
        self.broker = self._mover.broker
        self.overflow: Overflow = Overflow(
            consumer,
            locks,
            self._mutex,
            self._parked,
            intake,
            self._mover,
            most,
            self._remove,
        )
        look_again = partial(consumer.call_soon, self.send_without_lock)
        stall_check = StallCheck(locks, look_again, self._reporter.dozes)
        self._heartbeat = Heartbeat(
            *shared, self._hand_over, self.overflow, stall_check, self.send_without_lock
        )

    def _has_no_memory(self) -> bool:
        return self._parked.size > MOST_BYTES and not self._mover.can_send_back

    def attach_to_loop(self, hub: Any) -> None:
        """Start the runs that get their lock in Celery's event loop from now on."""
        self._wakeups.attach_to_loop(hub)

    def join_queue(self) -> None:
        """Note that the worker has begun to consume one more queue."""
        self._mover.join_queue()

    def leave_queue(self, queue: str, cancel: Callable[[], None]) -> None:
        """Stop consuming a queue by ``cancel``, and hand back the runs that came from there."""
        with self._mover.jobs.undisturbed:
            self.broker.finish_receiving()
            cancel()
            leave_queue(self._mover, queue, self.overflow.take_all(queue))

    def stop(self) -> None:
        """Hand back all runs now, in order, because the worker stops. Its bodies may take long."""
        try:
            with self._mover.jobs.undisturbed:
                command = celery_command("singleton", "requeue", app=self._consumer.app)
                hand_back_all(self._mover, self.overflow.take_all, command)
        except Exception as error:  # the broker delivers them again all the same
            self._mover.jobs.refusals.log(error)

    def close(self) -> None:
        """Forget all parked runs. The broker delivers them again."""
        self._mover.jobs.close()
        with self._mutex:
            for waiter in self._parked.by_token.values():
                self._timers.cancel(waiter)
            self._parked.clear()
            self._in_pool.turns.clear()
            self._intake.counted.clear()
        if self._rotation:
            self._rotation.close()
        if self._tls_buffer:
            self._tls_buffer.close()
        self._reporter.close()
        self._wakeups.close(self._consumer.hub)

    # --- a run enters ---

    def diverts(self, message: Any) -> bool:
        """Whether a message goes back to the broker before Celery reads it: see ``Overflow``."""
        if call := self.broker.on_message(message):
            self._mover.move([call], "queue")
            return True
        if not self.overflow.divert(message):
            return False
        warn_of_priority(message.headers["task"], message)
        if self._rotation:
            self._rotation.note_passing(message)
        return True

    def on_arrival(self, request: Any, key: str | None) -> tuple[int, bool]:
        """Two fields for the :class:`Delivery` of a message that has just come.

        ``number`` is the run's place in line: its arrival, in µs by the store's clock.
        ``can_be_parked`` is whether this process may park it until its lock is free.
        """
        self.broker.on_request(request)
        came_at = time.time()
        if request.delivery_info.get("redelivered") and not request.eta:
            came_at = self._first_arrival(request, key, came_at)
        number = int((came_at + self._locks.clock_ahead) * 1_000_000)
        overflow = self.overflow
        has_room = len(self._parked) < overflow.most or overflow.can_make_room(request, key)
        # Celery sends runs with a rate limit to the pool in another way, without a question to us.
        can_be_parked = self._consumer.task_buckets.get(request.task.name) is None
        if self._in_pool.is_solo and request.waiting.missed_turns:
            can_be_parked = False  # while a body blocks this process, it could not keep the turn
        if key not in self._parked.lines:
            return number, can_be_parked and has_room
        with self._mutex:
            line, place = self._parked.waiting_for(key), request.waiting.place or number
            is_earlier = line and place < line[-1].number  # then the last run has to make room
            can_be_parked &= bool(has_room or is_earlier)
            goes_to_pool = not can_be_parked or (request.eta and request.waiting.place)
            if line and place > line[0].number and goes_to_pool:
                self._in_pool.polling.add(request)
        return number, can_be_parked

    def _first_arrival(self, request: Any, key: str | None, now: float) -> float:
        """About when a redelivered run has joined its line. By this arrival, it would be last."""
        if published_at := publish_time(read_message_id(request.message.properties)):
            return min(now, published_at)
        has_backlog = any(backlog.key == key for backlog in self._mover.backlogs)
        return now - AHEAD_OF_A_BACKLOG if has_backlog else now

    def try_park(self, request: Any) -> bool:
        """Park a run that Celery would send to the pool, if it has to wait. False if it has not."""
        delivery, options = request.delivery, request.lock_options
        key, waits = delivery.key, options is not None and options.on_conflict == "wait"
        if not (key and delivery.can_be_parked and (waits or request.waiting.place)):
            return False
        # The message was redelivered so often that its queue may soon drop it. A backlog does not.
        is_fetched = fetched_from(request.message) is not None
        if (
            delivery.is_near_delivery_limit
            and request.delivery_info["redelivered"]
            and not is_fetched
        ):
            return False  # if its lock is held, the run itself sends its message anew
        if not self.broker.may_park(request.message):
            return False
        with self._mutex:
            is_new, terms = not request.waiting.place, request.terms
            if is_new and (request.may_have_its_lock or not self._is_contended(key, terms)):
                self._in_pool.add(key, request)
                if terms.rates:
                    self._contended.note_start(key, terms.rates)
                return False
            if not (terms.seats and is_new):  # or a stream of runs would wait beside free seats
                self._contended.add(key)
            self._park(request, key)
            waiter = self._parked.by_token[delivery.owner_token]
        # Not from a slot: a busy worker may have none until it stops, and each stop would count.
        if self.broker.is_near_limit(request.message) and self.overflow.republish(waiter):
            return True
        # Keep the earliest runs. If one of them had to poll, the lock would wait for it.
        is_new = is_new and not request.delivery_info["redelivered"]
        if not is_fetched and (last := self.overflow.trim(key, is_new)):
            with self._mutex:
                self._in_pool.polling.add(last)
            self.send_without_lock(last)
        return True

    def _is_contended(self, key: str, terms: Terms) -> bool:
        """Whether runs wait for this lock, or did so lately, or the runs in the pool fill it."""
        has_line = terms.seats > 0 and key in self._parked.lines  # try_park() does not note those
        return key in self._contended or has_line or self._in_pool.fills(key, terms.limit)

    def _park(self, request: Any, key: str) -> None:
        """Put a run in this process's line for its lock. The caller has the mutex."""
        log_wait(request, key)
        # A run that has found a paused lock is requeued with its waiting time reset.
        found_pause = bool(request.waiting.requeues) and request.waiting.since is None
        place = Place(request.waiting.place or request.delivery.number, request.waiting.served)
        request.waiting = request.waiting.at_conflict(place).with_logged("wait")
        if fetched_from(request.message) and request.lock_options.lock_wait_timeout is not None:
            # Nobody has timed a pause or an outage for it in its backlog, so its wait begins anew.
            since = max(request.waiting.since, time.time() - self._reporter.within_reach_for(key))
            request.waiting = replace(request.waiting, since=since)
        # Treat it as Celery treats a run with an eta: it takes no slot, and one more may come.
        state.reserved_requests.discard(request)
        state.requests.pop(request.id, None)
        if hasattr(state, "task_scheduled"):  # new in Celery 5.7
            state.task_scheduled(request)
        self._intake.add(request)
        waiter = self._timers.start(request, key, place.number, found_pause)
        self._parked.add(waiter)
        if found_pause and request.may_have_its_lock:
            self._parked.paused_holders.add(waiter.owner_token)
        self._reporter.dozes.end(key)  # the next report has to count this run
        if self._contended.are_all:
            self._flood.add(key)
        elif self._is_in_report(waiter):
            self._reporter.report(key)
        self._heartbeat.start()

    # --- it waits ---

    def _on_wakeup(self, key: str, word: str) -> None:
        with self._mutex:
            self._contended.note_free_lock()
        self._hand_over.on_wakeup(key, word)

    def _is_in_report(self, waiter: Waiter) -> bool:
        return waiter in to_report(self._parked.waiting_for(waiter.key), self._in_pool)

    def _make_report(self, key: str) -> tuple[list[ParkedRun], bool, int]:
        with self._mutex:
            return make_report(key, self._parked, self._in_pool)

    def find_place(self, task_id: str) -> dict[str, Any]:
        """The lock key and the number with which this run waits here; empty if it does not."""
        with self._mutex:
            waiter = self._parked.find(task_id)
        return {"key": waiter.key, "number": waiter.number} if waiter else {}

    def count_ahead(self, key: str, number: int) -> int:
        """How many runs wait here for this lock with a lower number."""
        with self._mutex:
            return sum(waiter.number < number for waiter in self._parked.waiting_for(key))

    def waiters(self) -> list[Waiter]:
        """All runs that are parked here."""
        with self._mutex:
            return list(self._parked.by_token.values())

    # --- it leaves: with its lock (see HandOver), or without ---

    def _send_when_due(self, request: Any) -> None:
        """Celery's timer: a run's patience may be at an end, or the broker's timeout be near."""
        self._wakeups.call(lambda: None)  # after ten timers in a row, the loop would sleep a second
        with self._mutex:
            waiter = self._parked.by_token.get(request.delivery.owner_token)
            if waiter is None:
                return
            waiter = waiter._replace(entry=None)  # with gevent, it is the greenlet that runs this
            self._parked.update(waiter)
            is_patient = self._timers.patience_left(waiter) > 0
        if is_patient and waiter.until <= time.monotonic():
            if self._mover.renew(request.message):
                waiter = self._timers.renewed(waiter)
            elif self.overflow.republish(waiter):
                return
        with self._mutex:
            if waiter.owner_token not in self._parked.by_token:
                return
            if (left := self._timers.seconds_left(waiter)) > 0:
                entry = self._timers.schedule(request, waiter.key, left)
                self._parked.update(waiter._replace(entry=entry))
                return
        self.send_without_lock(request)

    def send_without_lock(self, request: Any) -> None:
        """Send a parked run to the pool, although its lock was not handed to it.

        There, it asks for the lock again, and its policy decides. If it was revoked or has expired,
        Celery drops it on the way.
        """
        with self._mutex:
            waiter = self._parked.by_token.get(request.delivery.owner_token)
            if waiter is None:
                return
            was_reported = self._is_in_report(waiter)
            self._unpark(waiter)
            if was_reported:  # in the store's line, it would keep later runs from free seats
                self._reporter.report(waiter.key)
        self._to_pool(request)

    def take_out(self, owner_token: str) -> bool:
        """Remove a run that the caller is going to end. False if it is not parked any more."""
        with self._mutex:
            if waiter := self._parked.by_token.get(owner_token):
                self._remove(waiter)
        return waiter is not None

    def _remove(self, waiter: Waiter) -> None:
        """Remove a run that goes back to the broker. The caller has the mutex."""
        was_reported = self._is_in_report(waiter)
        is_holder = waiter.owner_token in self._parked.paused_holders
        if is_holder or self._reporter.is_out_of_reach(waiter.key):
            waiter.request.waiting = waiter.request.waiting.uncounted()  # as it has found a pause
        self._leave_line(waiter, goes_to_pool=False)
        if was_reported:
            self._reporter.report(waiter.key)

    def _unpark(self, waiter: Waiter, was_woken: bool = False, is_heir: bool = False) -> None:
        """Remove a run from its line here, and prepare it for the pool. The caller has the mutex.

        ``was_woken`` means that the lock was handed to it, and ``is_heir`` that it has not declined
        it.
        """
        request = waiter.request
        self._leave_line(waiter, goes_to_pool=True)
        if was_woken and fetched_from(request.message):  # its ack may come much later
            self.broker.forget(request.message)
        if request not in self._in_pool.polling:
            self._in_pool.add(waiter.key, request, is_heir)
        request.prepare_for_pool(was_woken)

    def _leave_line(self, waiter: Waiter, goes_to_pool: bool) -> None:
        key, request = waiter.key, waiter.request
        self._timers.cancel(waiter)
        self._parked.remove(waiter)
        self._intake.remove(waiter, goes_to_pool)
        # While the line moves, the store would only have to rouse this process again.
        self._reporter.dozes.end(key, alert_for=HEARTBEAT_INTERVAL)
        request.waiting = request.waiting.without(self._timers.uncounted(waiter))
        if key not in self._parked.lines:
            self._reporter.forget(key)
            self._in_pool.behind.pop(key, None)
        if backlog := fetched_from(request.message):
            self._mover.fetcher.fetch_soon(backlog)

    def _to_pool(self, request: Any) -> None:
        """Send a run to the pool. The caller must not have the mutex.

        Some pools wait here for a free slot. The run that frees it needs the mutex to end.
        """
        if not self._wakeups.has_loop:  # do not block the thread that listens to the store
            self._consumer.timer.call_after(0, self._consumer.apply_eta_task, (request,))
            return
        if self._in_pool.is_solo:  # its body is about to block all that could notice this
            keys = [*self._wakeups.late(BUSY_FOR), *self._in_pool.waiting_for_slots()]
            if keys:
                self._in_pool.lacked_slot_at = time.monotonic()
                self.overflow.share(keys)
        try:
            self._consumer.apply_eta_task(request)
        except Exception:
            log_args = request.name, task_id_str(request.id)
            logger.exception(
                "Could not send task %s[%s] to the pool", *log_args, extra=log_fields(*log_args)
            )

    # --- runs in the pool ---

    @property
    def is_in_use(self) -> bool:
        """Whether :meth:`note_end` has to be called for runs that end."""
        runs, is_parking = self._in_pool, self._parked.lines or self._contended.refusals
        return bool(is_parking or runs.without_slot or runs.turns or runs.with_limit)

    def note_start(self, request: Any, key: str) -> None:
        """Note that a run which may overlap has got a slot."""
        self._hand_over.note_start(request, key)

    def note_refusal(self, request: Any, key: str) -> None:
        """Note that a run was requeued without its lock, so that new runs wait here."""
        with self._mutex:
            waits = request.lock_options.on_conflict == "wait"
            if waits:
                self._contended.note_refusal()
            if waits or request.terms.seats:
                self._contended.add(key)

    def note_end(self, request: Any, key: str) -> None:
        """Note that a run has left the pool. A run that has a seat gets its slot."""
        with self._mutex:
            if not request.was_refused:
                self._contended.note_free_lock()
            self._intake.review()
        if wakeup := self._hand_over.note_end(request, key):
            self._wakeups.put(*wakeup)


def get_parking(consumer: Any) -> Parking | None:
    """The :class:`Parking` of this consumer; ``None`` if it has none."""
    return consumer_state(consumer).parking if consumer else None
