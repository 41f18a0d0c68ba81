"""Beats and a worker by a stopped clock, with real messages and the package's real code."""

from __future__ import annotations

from contextlib import ExitStack, contextmanager
from itertools import count, cycle
from queue import Queue
from threading import Thread, current_thread
from unittest.mock import patch

from celery_singleton_lock import StoreError
from celery_singleton_lock.messages.delivery import new_message_id
from celery_singleton_lock.messages.headers import HEADER
from support.contract.box_office import BoxOffice
from support.contract.scope_fleet import dies
from support.jobs.periodic import INTERVAL, RETRY_DELAY, Body, Site, Tick
from support.waiting import DEADLINE

#: Steps of the simulation in one interval.
STEPS = 20


class Slot(Thread):
    """A pool process with one message. It runs only while the test's own thread waits for it."""

    def __init__(self, office, message):
        super().__init__(daemon=True)
        self._office = office
        self._message = message
        self._ending = Queue()
        self._is_in_body = Queue()

    def begin(self):
        """Deliver the message. Returns whether its body has started."""
        self.start()
        return self._is_in_body.get(timeout=DEADLINE)

    def run(self):
        try:
            self._office.run(self._message)
        finally:
            self._is_in_body.put(False)

    def body(self, task):
        """The task's code, which waits for :meth:`end`."""
        self.request = task.request
        self.lease = task.lease
        self._is_in_body.put(True)
        return self._ending.get(timeout=DEADLINE)(task)

    def end(self, ending):
        """Have the body call ``ending`` with its task, and wait until the run is over."""
        self._ending.put(ending)
        self.join(DEADLINE)


class SimulatedSite(Site):
    """``clock`` is that of the store, and of ``time.time()``."""

    def __init__(self, store, clock, options):
        super().__init__()
        self.office = BoxOffice(store, lock_args=None, on_conflict=None, **options)
        self.office.script = [lambda task: current_thread().body(task)] * 1000
        self.lock_ttl = self.office.buy.lock_ttl / INTERVAL
        self._clock = clock
        self._step = 0
        self._beats = []
        self._ticks = []
        self._bodies = []
        self._processes = 0
        self._occupied_until = 0
        self._received = []  # each message, with the time at which it is due
        self._slots = {}  # each slot that is in its body, with its start and its end
        self.plan()

    def now(self):
        return self._step / STEPS

    def plan(self, duration=0.05, failures=0, is_retried=False):
        self._duration = duration
        self._failures = failures
        self._is_retried = is_retried

    def start_beat(self, delays=(0,), clock_ahead=0):
        number = len(self._beats)

        def beat():
            for step, delay in zip(count(self._step, STEPS), cycle(delays)):
                while self._step < step + round(delay * STEPS):
                    yield
                with patch.object(self._clock, "now", self._clock.now + clock_ahead * INTERVAL):
                    message_id = new_message_id()
                self._send(message_id, beat=number)

        self._beats.append(beat())

    def run_now(self):
        self._send(new_message_id(), beat=None)

    def _send(self, message_id, beat):
        result = self.office.buy.apply_async(("prices", "all"), message_id=message_id)
        task_id = None if result.is_duplicate else result.id
        self._ticks.append(Tick(task_id, self.now(), beat))

    def start_worker(self, processes):
        self._processes = processes

    def kill_worker(self):
        for slot in list(self._slots):
            self._end(slot, dies)

    def occupy_processes(self, duration):
        self._occupied_until = self.now() + duration

    @contextmanager
    def store_down(self):
        with ExitStack() as stack:
            for verb in ("acquire", "reserve"):
                error = StoreError("down", is_unsent=True)
                stack.enter_context(patch.object(self.office.store, verb, side_effect=error))
            yield

    def queued(self):
        return self.office.queued()

    def purge(self):
        self.office.app.control.purge()

    def wait_for_ticks(self, number):
        enough = len(self._ticks) + number
        while len(self._ticks) < enough:
            self.wait(1 / STEPS)

    def wait(self, duration):
        for _ in range(round(duration * STEPS)):
            self._step += 1
            self._clock.advance(INTERVAL / STEPS)
            for slot, (_, end) in list(self._slots.items()):
                assert self.office.store.renew_many([slot.lease.claim]) == [True]
                if end <= self._step:
                    self._end(slot, self._planned_ending)
            for beat in self._beats:
                next(beat)
            self._receive()
            self._fill_slots()

    def finish(self):
        self._beats.clear()
        self.wait(2 * RETRY_DELAY)
        assert (self._slots, self._received, self.queued()) == ({}, [], 0)
        return self._ticks, self._bodies

    def _receive(self):
        while self._processes and self.queued():
            message = self.office.take()
            # A requeued message is due in the next step, in place of its random delay.
            is_retry = message.headers["retries"] and HEADER not in message.headers
            due = self.now() + (RETRY_DELAY if is_retry else 0)
            self._received.append((due, message))

    def _fill_slots(self):
        for due, message in list(self._received):
            is_ready = self.now() >= max(due, self._occupied_until)
            if is_ready and len(self._slots) < self._processes:
                self._received.remove((due, message))
                slot = Slot(self.office, message)
                if slot.begin():
                    self._slots[slot] = self.now(), self._step + round(self._duration * STEPS)

    def _planned_ending(self, task):
        if self._failures:
            self._failures -= 1
            if self._is_retried:
                task.retry(countdown=RETRY_DELAY * INTERVAL)
            raise ConnectionError

    def _end(self, slot, ending):
        start, _ = self._slots.pop(slot)
        slot.end(ending)
        self._bodies.append(Body(slot.request.id, start, self.now(), slot.request.retries))
