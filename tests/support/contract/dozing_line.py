"""Processes that wait for one lock in a real Redis, without threads and by the test's clock."""

from __future__ import annotations

from itertools import count

from celery_singleton_lock.locking.stores.base import ROUSED, Doze, Parked, ParkedRun, announced_in
from celery_singleton_lock.worker.waiting.dozes import Dozes
from support.contract.room import KEY, Room

#: Seconds between two looks of a process: about HEARTBEAT_INTERVAL, and exact as a float.
BEAT = 0.625
FOR_EVER = 3600.0


class Process:
    """Parks runs, and reports them as a worker's reporter does."""

    def __init__(self, line, name, runs, worker):
        self.line, self.name, self.runs, self.worker = line, name, runs, worker or name
        self.dozes, self.reports, self.repeats = Dozes(line.clock), 0, 0

    def report(self):
        """Report to the store which runs wait here, unless it repeats the last doze."""
        store, parked = self.line.store, Parked(KEY, self.name, self.worker, 7, self.runs)
        doze = self.dozes.of(KEY)
        if doze and (further := store.doze_on(self.name, {KEY: doze})):
            self.dozes.repeat(KEY, self.line.clock(), further[KEY])
            self.repeats += 1
            return
        self.reports += 1
        answers = store.park([parked._replace(may_doze=self.dozes.ask(KEY))])
        self.dozes.begin(KEY, answers.get(KEY, Doze()))

    def listen(self):
        """Follow the store's words. A run that is handed the lock takes it."""
        store = self.line.store
        while call := store.await_call(store.box_of(self.name, KEY), 0.0):
            word = call[1]
            self.dozes.end(KEY)
            if word != ROUSED and announced_in(word) is None:
                assert self.line.enter(word, ttl=self.line.ttl)
                self.line.served.append(word)
                self.runs = [run for run in self.runs if run.owner_token != word]
                self.dozes.end(KEY, alert_for=BEAT)

    def give_up(self):
        """Its first run has waited for too long."""
        self.runs = self.runs[1:]
        self.dozes.end(KEY, alert_for=BEAT)
        self.report()


class DozingLine(Room):
    """One lock and its waiting processes. With a limit, all seats but one are held for ever.

    With ``terms`` instead of a limit, all runs have those, and no seat is held at first.

    Attributes:
        living: The processes, in the order in which they came. Remove one to kill it.
        served: The owner tokens of the runs that have got the lock after they waited.
        ttl: The ttl of these runs.
    """

    def __init__(self, store, clock, limit=1, terms=None):
        super().__init__(store)
        self._terms = terms
        self.clock, self.living, self.served, self.ttl = clock, [], [], FOR_EVER
        self._limit, self._numbers = limit, count(round(clock() * 1_000_000) + 1)
        for seat in range(1, limit):
            self.enter(self.token(f"beside{seat}"), ttl=FOR_EVER)

    def token(self, name):
        """The owner token of the run with this task id."""
        if self._terms:
            return self._terms.token(name)
        return name if self._limit == 1 else f"{self._limit}.{name}"

    def new_run(self):
        """A run that comes after all others."""
        number = next(self._numbers)
        return ParkedRun(number, self.token(f"r{number}"), f"r{number}")

    def join(self, processes, runs=1, worker=""):
        """Have processes wait, each with so many runs. With a ``worker``, they are its threads."""
        for _ in range(processes):
            parked = [self.new_run() for _ in range(runs)]
            self.living.append(Process(self, f"p{parked[0].number}", parked, worker))
            self.living[-1].report()
            self.listen()

    def listen(self):
        """Let all words arrive."""
        while boxes := {key.split(":")[-1] for key in self.clock.client.keys("*:calls:*")}:
            if not (called := [process for process in self.living if process.name in boxes]):
                break
            for process in called:
                process.listen()

    def wait_for(self, seconds):
        """Let time pass, in which the processes report when that is due."""
        for _ in range(round(seconds / BEAT)):
            self.listen()
            self.clock.advance(BEAT)
            for process in self.living:
                if process.runs and process.dozes.due([KEY]):
                    process.report()
                    self.listen()

    def seconds_until_served(self):
        """Let time pass until the first living run has the lock. No other may get it."""
        began, first = self.clock(), min(run for process in self.living for run in process.runs)
        self.served.clear()
        self.listen()
        while not self.served and self.clock() < began + 60:
            self.wait_for(BEAT)
        assert self.served == [first.owner_token]
        return self.clock() - began
