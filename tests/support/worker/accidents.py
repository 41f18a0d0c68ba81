"""Random accidents by a plan, to workers and to the Redis that has their locks."""

from __future__ import annotations

import random
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import chain, islice, repeat
from pathlib import Path
from typing import Any, NamedTuple

import psutil
from celery import Celery, states
from pytest_celery import CeleryTestWorker

from accident_tasks import TASKS, limit_of
from celery_singleton_lock import LockHeldError, StoreError
from celery_singleton_lock.locking.stores.base import LockStore
from history import Run
from random_kills import Killer, Step, children_of, suspended
from redis_server import RedisServer
from released import RELEASES, Release
from scope_tasks import bound_to
from waiting import DEADLINE, SHORT_TTL, wait_until

#: What the store goes through without any loss; workers; and what loses data.
TO_REDIS = ("redis hangs", "redis is full")
TO_WORKERS = ("child", "worker", "worker stops", "worker stops at once", "worker hangs")
LOSSES = ("redis is emptied", "redis restarts")
#: Seconds of a pause at most: a lease has twice as many left at any time.
LONGEST_PAUSE = SHORT_TTL / 3
#: Seconds after an accident until the next one: all leases have been renewed by then.
GAP = SHORT_TTL / 3 + 2
#: Seconds after a loss within which locks whose runs go on are restored.
RESTORED_WITHIN = SHORT_TTL / 3 + 3
#: Seconds that the earlier release has to stop.
LONGEST_STOP = 30.0
#: Ways of which each call has to run, or to share what another one has returned.
SURE = ("wait", "join", "one_queued", "once_or_wait", "once_or_join", "limit")
#: Calls in a debounced burst, and their countdown in seconds.
BURST, COUNTDOWN = 4, 1.5
#: How many ways are paused during each accident.
PAUSED = 3


class Accident(NamedTuple):
    """One of a plan.

    Attributes:
        kind: What happens.
        seconds: For how long, if it is a pause.
        pick: Which worker or child it meets: from 0 to below 1.
        is_saved: Whether the Redis takes a snapshot before it.
        victim: The way of which a running body is killed before it.
        paused: The ways that are paused meanwhile → whether as a whole task.
    """

    kind: str
    seconds: float
    pick: float
    is_saved: bool
    victim: str
    paused: dict[str, bool]


def release_of(seed: int) -> Release | None:
    """Which release the plan deploys beside the current tree: with even seeds, each in turn."""
    return None if seed % 2 else RELEASES[-(seed // 2) % len(RELEASES)]


def plan(seed: int, count: int, ways: Sequence[str]) -> list[Accident]:
    """So many accidents, each kind about as often. So is each way a victim, and paused.

    Every other plan has deploys in place of losses: 64d00bf cannot go on after one.
    """
    chance = random.Random(seed)

    def shuffled(items: Sequence[str]) -> Iterator[str]:
        return chain.from_iterable(chance.sample(items, len(items)) for _ in repeat(None))

    kinds = (*TO_REDIS, *TO_WORKERS, *(("deploy", "deploy") if release_of(seed) else LOSSES))
    to_pause, accidents = shuffled(ways), []
    for _, kind, victim in zip(range(count), shuffled(kinds), shuffled(ways), strict=False):
        paused = {way: chance.random() < 0.5 for way in islice(to_pause, PAUSED) if way != victim}
        seconds, pick = chance.uniform(0.3, LONGEST_PAUSE), chance.random()
        accidents.append(Accident(kind, seconds, pick, chance.random() < 0.6, victim, paused))
    return accidents


class Call(NamedTuple):
    """One call, as its caller knows it."""

    way: str
    task_id: str
    number: int


class Calls:
    """Calls of each way, published as fast as they end. To the killer they are its load.

    Args:
        seed: How long the bodies of each way take.
        app: Publishes them.
        labels: Way → what it locks.
        runs: Tells what the bodies have written down.

    Attributes:
        tasks: Way → its task.
        made: All calls that were published.
        bursts: Those that were debounced, burst by burst.
    """

    def __init__(
        self, seed: int, app: Celery, labels: Mapping[str, str], runs: Callable[[], list[Run]]
    ) -> None:
        chance = random.Random(seed)
        self._app, self._labels, self.runs = app, labels, runs
        self._seconds = {way: chance.choice((0.2, 1.0, 1.3 * SHORT_TTL)) for way in labels}
        late = {"acks_late": True, "reject_on_worker_lost": True}
        self.tasks = {way: bound_to(app, TASKS[way], work, **late) for way in labels}
        self._due = dict.fromkeys(labels, 0.0)
        self._left: set[Call] = set()
        self.made: list[Call] = []
        self.bursts: list[list[Call]] = []

    def call(self, way: str, is_new: bool = False) -> Call | None:
        """Make one; ``None`` if an earlier one covers it.

        It is the same call again, unless ``is_new`` is true, or only the newest call counts.
        """
        number = len(self.made) + 1 if is_new or way in ("rerun", "debounce") else 0
        args = self._labels[way], self._seconds[way], number
        countdown = COUNTDOWN if way == "debounce" else None
        try:
            result = self.tasks[way].apply_async(args, countdown=countdown)
        except LockHeldError:
            return None
        if result.is_duplicate:
            return None
        self.made.append(Call(way, result.id, number))
        self._left.add(self.made[-1])
        return self.made[-1]

    def top_up(self) -> None:
        """See that two more calls of each way are under way than can run, if its scope allows.

        A debounced burst follows when the last one is over, so the newest call of each has to run.
        """
        self.undone()
        for way, due in self._due.items():
            under_way = sum(each.way == way for each in self._left)
            if way == "debounce":
                if not under_way:
                    self.bursts.append([self.call(way) for _ in range(BURST)])
            elif due < time.monotonic():
                self._due[way] = time.monotonic() + 0.5  # some end as soon as they start
                for _ in range(limit_of(way) + 2 - under_way):
                    self.call(way)

    def undone(self) -> set[str]:
        """The task ids of those without an outcome."""
        self._left = {each for each in self._left if not self._is_over(each)}
        return {each.task_id for each in self._left}

    def outcome(self, call: Call) -> tuple[str, Any]:
        """State and result."""
        meta = self._app.backend.get_task_meta(call.task_id, cache=False)
        return meta["status"], meta["result"]

    def _is_over(self, call: Call) -> bool:
        return self._app.backend.get_state(call.task_id) in states.READY_STATES


def work(label, seconds, number=0):
    """Workers run the other one."""


class Accidents(Killer):
    """Has a plan happen.

    Args:
        server: Where the locks are.
        releases: Folders for ``PYTHONPATH``, ``None`` for the current tree.
        more: As for :class:`Killer`.
    """

    def __init__(self, server: RedisServer, releases: Sequence[Path | None], *more: Any) -> None:
        super().__init__(*more)
        self._server, self._releases = server, list(releases)
        #: When data was lost.
        self.losses: list[float] = []

    def have(self, accident: Accident) -> None:
        """Have it happen, and return when it is over."""
        if accident.is_saved:
            with self._server.client() as client:
                client.save()
        kind, seconds = accident.kind, accident.seconds
        if kind == "child":
            self.carry_out(Step(0.0, kind, accident.pick))
            return
        if kind == "worker":
            wait_until(lambda: self._kill_busy_worker(accident.pick), "a busy worker is killed")
            return
        workers = self._busy_workers() or self._workers
        worker = workers[int(accident.pick * len(workers))]
        worker.ready()
        if kind == "worker hangs":
            pids = [worker.container.process.pid, *children_of(worker)]
            with suspended([psutil.Process(pid) for pid in pids]):
                time.sleep(seconds)
        elif kind == "redis hangs":
            with suspended([psutil.Process(self._server.process.pid)]):
                time.sleep(seconds)
        elif kind == "redis is full":
            with self._server.client() as client:
                client.config_set("maxmemory", 1)
                time.sleep(seconds)
                client.config_set("maxmemory", 0)
        elif kind == "redis is emptied":
            self.losses.append(time.monotonic())
            with self._server.client() as client:
                client.flushall()
        elif kind == "redis restarts":
            self.losses.append(time.monotonic())
            self._server.restart()
        else:
            self._stop(worker, "SIGQUIT" if kind == "worker stops at once" else "SIGTERM")
            if kind == "deploy":
                self._releases.append(self._releases.pop(0))
                release = self._releases[0]
                worker.container._release = release and str(release)
            worker.container.start()
            worker.ready()

    def _busy_workers(self) -> list[CeleryTestWorker]:
        running = {run.pid for run in self.runs() if not run.is_over}
        return [each for each in self._workers if running.intersection(children_of(each))]

    def _kill_busy_worker(self, pick: float) -> bool:
        self.supervise()
        self._load.top_up()
        if not (workers := self._busy_workers()):
            return False
        worker = workers[int(pick * len(workers))]
        if is_killed := self.kill_worker(worker):
            worker.container.start()
        return is_killed

    def _stop(self, worker: CeleryTestWorker, name: str) -> None:
        """Have it end. The earlier release may hang then, and is killed, as by a supervisor."""
        worker.container.kill(name)
        try:
            is_old = worker.container._release is not None
            worker.container.wait_for_exit(LONGEST_STOP if is_old else DEADLINE)
        except subprocess.TimeoutExpired:
            if not is_old:
                raise
            wait_until(lambda: self.kill_worker(worker), "no message would be lost with it")


def forbidden_overlaps(
    runs: Sequence[Run], losses: Sequence[float], limit: int = 1
) -> list[tuple[Run, ...]]:
    """Runs with one lock of which more than ``limit`` went on at once, unless a loss explains it.

    Until a lock is restored that was lost, another run can take it. Then the first one has lost its
    lease for good.
    """

    def is_lost(run: Run) -> bool:
        return any(
            run.start < loss < run.end and loss < other.start < loss + RESTORED_WITHIN
            for loss in losses
            for other in runs
        )

    by_start = sorted(runs, key=lambda run: run.start)
    safe = [run for run in by_start if not is_lost(run)]
    crowds = (
        (*(one for one in safe if one is not run and one.start <= run.start < one.end), run)
        for run in by_start
    )
    return [crowd for crowd in crowds if len(crowd) > limit]


def wrong_outcome(call: Call, state: str, result: Any) -> str:
    """Why a call cannot have ended so; empty if it can."""
    allowed = {states.SUCCESS}
    if call.way not in SURE:
        is_refused = call.way.endswith("fail")
        allowed.add(states.FAILURE if is_refused else states.REVOKED)
        if state == states.FAILURE and not isinstance(result, LockHeldError):
            return f"{call} has failed with {result!r}"
    return "" if state in allowed else f"{call} has ended as {state}: {result!r}"


@contextmanager
def watching_for_idle_locks(store: LockStore, prefix: str) -> Iterator[dict[str, float]]:
    """Lock key → the longest time in seconds for which it was free, unpaused and waited for."""
    longest: dict[str, float] = {}
    is_over = threading.Event()

    def watch() -> None:
        since: dict[str, float] = {}
        while not is_over.wait(0.3):
            now, idle = time.monotonic(), set()
            with suppress(StoreError):
                idle = {
                    each.key for each in store.statuses(prefix) if not (each.holder or each.pause)
                }
            since = {key: since.get(key, now) for key in idle}
            for key, began in since.items():
                longest[key] = max(longest.get(key, 0.0), now - began)

    watcher = threading.Thread(target=watch)
    watcher.start()
    try:
        yield longest
    finally:
        is_over.set()
        watcher.join(DEADLINE)
