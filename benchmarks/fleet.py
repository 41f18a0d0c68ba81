"""What a fleet of waiting processes costs its Redis, and how soon a line gets past dead ones.

:mod:`.simulated` has the processes. Each row has a new server. The benchmark itself holds the
locks, and renews them as any holder does.
"""

from __future__ import annotations

import math
import multiprocessing
import os
import queue
import statistics
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from typing import Any, NamedTuple

from celery_singleton_lock import lock, locks
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.locking.stores.scripts.constants import FIRST_DOZE, LONGEST_DOZE
from redis_server import RedisServer

from . import simulated
from .clocks import NO_CPU_CLOCK, cpu_seconds
from .effort import Effort, log
from .ours import app_of
from .report import Figure, Section, Spread, Table, spread
from .simulated import LOCK_NAME, TTL, Plan

TITLE = "Load on Redis from waiting processes"
#: Simulated processes in one real process.
PER_HOST = 250
#: Simulated processes that one core carries. With many more, the whole machine stalls.
PER_CORE = 3000
WINDOWS = 15
#: Seconds between the arrival of the last process and the first window.
SETTLES = 1.5
#: Seconds for which a process waits before it is killed. The last roll call is over by then.
LIVES = 4.5
#: Seconds after which a lock that is still idle counts as a failure.
GIVES_UP_AFTER = 150.0
#: Processes that are killed at once → seconds for which the lock may be idle.
IDLE_AT_MOST = {1: 3.0, 50: 20.0}
#: Per cent of a core that a fleet may take.
LOAD_AT_MOST = 10.0


class NotMeasuredError(Exception):
    """This machine cannot simulate the fleet. The message says why."""


class Load(NamedTuple):
    """One row of the table. The mean of all windows shows bursts, which their median hides."""

    cpu: Spread
    mean_cpu: float
    trips: float
    handovers: float
    connections: float
    megabytes: float


COLUMNS = (
    *("% of a core of Redis", "mean", "round trips per second", "hand-overs per second"),
    *("connections", "MB"),
)


def plans(size: int) -> dict[str, Plan]:
    """The rows, for a fleet of ``size`` processes. The summary has the first two."""
    return {
        f"{size:,} processes, one lock": Plan(size),
        f"{size:,} processes, one lock each": Plan(size, locks=size),
        f"{size:,} processes, {size // 5:,} locks": Plan(size, locks=size // 5),
        f"{size:,} processes, one lock with lock_limit=10": Plan(size, limit=10),
        f"{size:,} processes, one lock, 10 tasks each": Plan(size, runs=10),
        f"{size:,} processes, one manual lock": Plan(size, is_manual=True),
        f"{size:,} processes, one lock, tasks of 50 ms": Plan(size, body=0.05),
        f"{size // 5:,} processes, one lock": Plan(size // 5),
        f"{size // 2:,} processes, one lock": Plan(size // 2),
        f"{size * 2:,} processes, one lock": Plan(size * 2),
    }


def measure(effort: Effort) -> Section:
    """Measure the load of each fleet. In the first one, also kill the front of the line."""
    if NO_CPU_CLOCK:
        return Section([Table(TITLE, COLUMNS, {}, absent={"all": NO_CPU_CLOCK})], [])
    planned = list(plans(effort.fleet).items())[: effort.fleets]
    rows: dict[str, Load] = {}
    absent: dict[str, str] = {}
    idle: dict[int, list[float]] = {}
    for name, plan in planned:
        log(f"fleet: {name}")
        try:
            with ExitStack() as stack:
                fleet = Fleet(stack, plan)
                rows[name] = fleet.load(LONGEST_DOZE)
                if plan == planned[0][1]:
                    idle = fleet.idle_after_kills(math.ceil(effort.rounds / 3))
        except NotMeasuredError as error:
            log(str(error))
            absent[f"kills among {name}" if name in rows else name] = str(error)
    tables = [Table(TITLE, COLUMNS, rows, absent=absent)]
    figures = [
        Figure(f"{name}: % of a core of Redis while they wait", rows[name].cpu, LOAD_AT_MOST)
        for name, _ in planned[:2]
        if name in rows
    ]
    kills: dict[str, Sequence[Spread | float]] = {}
    for count, seconds in idle.items():
        name = f"{count} of {effort.fleet:,} waiting processes killed"
        kills[name] = spread(seconds), max(seconds), len(seconds)
        figures.append(
            Figure(f"{name}: idle time of the lock, s", spread(seconds), IDLE_AT_MOST[count])
        )
    if kills:
        title = "The first processes in line are killed just before the release"
        tables.append(Table(title, ("idle time of the lock, s", "longest", "rounds"), kills))
    return Section(tables, figures)


class Fleet:
    """A server, held locks, and the processes that wait for them, until ``stack`` is closed.

    Raises:
        NotMeasuredError: The machine has too few cores or open files, or a host has failed.
    """

    def __init__(self, stack: ExitStack, plan: Plan) -> None:
        cores = math.ceil(plan.processes / PER_CORE)
        if cores > len(os.sched_getaffinity(0)):
            raise NotMeasuredError(f"Their simulation needs {cores} cores.")
        self._plan = plan
        self._server = stack.enter_context(_server_for(plan.processes))
        self._client = stack.enter_context(self._server.client())
        self._bytes_before = self._client.info("memory")["used_memory"]
        self._context = multiprocessing.get_context("forkserver")
        self._context.set_forkserver_preload([simulated.__name__, __name__])
        self._takings = self._context.Queue()
        self._started: list[Any] = []
        apps = [app_of(self._server.url(), TTL) for _ in range(plan.limit)]  # one for each seat
        self._app = apps[0]
        self._keys = [lock(self._app, LOCK_NAME, number).key for number in range(plan.locks)]
        self._leases = [
            stack.enter_context(lock(app, LOCK_NAME, number, lock_limit=plan.limit))
            for app in apps
            for number in range(plan.locks)
        ]
        # Real processes do not report in step, so these arrive evenly over one doze.
        stack.enter_context(self._hosts(plan, LONGEST_DOZE))
        if plan.body is not None:
            self._leases[0].release()
        time.sleep(SETTLES)

    @contextmanager
    def _hosts(self, plan: Plan, seconds: float) -> Iterator[None]:
        """Have processes join their lines within ``seconds``. The block ends with their SIGKILL."""
        count, hosts, pipes = math.ceil(plan.processes / PER_HOST), [], []
        try:
            for first in range(count):
                ours, theirs = self._context.Pipe()
                numbers = range(first, plan.processes, count)
                args = self._server.url(), plan, numbers, theirs, self._takings
                host = self._context.Process(target=simulated.be_host, args=args, daemon=True)
                host.start()
                theirs.close()
                hosts.append(host)
                self._started.append(host)
                pipes.append(ours)
            for pipe in pipes:
                pipe.recv()
            begin = time.monotonic()
            for pipe in pipes:
                pipe.send((begin, seconds))
            time.sleep(seconds)
            yield
        except EOFError:
            raise NotMeasuredError("A host of simulated processes has failed to start.") from None
        finally:
            for host in hosts:
                host.kill()
            for host in hosts:
                host.join()

    def load(self, seconds: float) -> Load:
        """Watch the server for so long.

        Raises:
            NotMeasuredError: Not all processes were in line all the time.
        """
        try:
            self._check_places(self._plan.processes)
        except NotMeasuredError:  # to start their threads, the hosts may need longer than planned
            time.sleep(FIRST_DOZE)
            self._check_places(self._plan.processes)
        before, taken = self._client.info(), self._takings.qsize()
        began, clocks = time.monotonic(), []
        for window in range(WINDOWS + 1):
            time.sleep(max(0.0, began + seconds * window / WINDOWS - time.monotonic()))
            clocks.append((time.monotonic(), cpu_seconds([self._server.process.pid])))
        after, taken = self._client.info(), self._takings.qsize() - taken
        self._check_places(self._plan.processes)
        # A process that is late takes its place again, but Redis has counted the expiry.
        stats = self._client.info("stats")
        if stats["rejected_connections"]:
            raise NotMeasuredError("Redis has refused connections. Raise `ulimit -n`.")
        if lapsed := stats["expired_keys"] - before["expired_keys"]:
            raise NotMeasuredError(f"{lapsed:,} places lapsed. The machine may be too busy.")
        shares = [
            100 * (end[1] - start[1]) / (end[0] - start[0]) for start, end in pairwise(clocks)
        ]
        return Load(
            spread(shares),
            statistics.mean(shares),
            (after["total_reads_processed"] - before["total_reads_processed"] - 1) / seconds,
            taken / seconds,
            after["connected_clients"],
            (after["used_memory"] - self._bytes_before) / 1e6,
        )

    def _check_places(self, processes: int) -> None:
        """Raise unless so many are in line. This also has Redis notice all places that lapsed."""
        if any(host.exitcode == 1 for host in self._started):
            raise AssertionError("A simulated process has failed. Its traceback is above")
        overview = locks(self._app)
        found = sum(map(len, overview.lines(self._keys))) // self._plan.runs
        if self._plan.body is not None:
            # The line moves while it is read. Its holder has no place, and the last one none yet.
            found = overview.status(self._keys[0]).waiting + 2
        if found < processes:
            raise NotMeasuredError(
                f"Only {found:,} processes were in line. The machine may be too busy."
            )

    def idle_after_kills(self, rounds: int) -> dict[int, list[float]]:
        """Number of killed processes → seconds from the release until a run had the lock."""
        key, store = self._keys[0], AppLocks.of(self._app).store
        self._leases[0].release()
        _, owner_token = self._next_taking()
        idle: dict[int, list[float]] = {count: [] for count in IDLE_AT_MOST}
        for turn in range(rounds):
            log(f"fleet: kills, round {turn + 1} of {rounds}")
            for count, seconds in idle.items():
                with self._hosts(Plan(count, is_first=True), 1.0):
                    time.sleep(LIVES - 1.0 + turn / rounds)  # at another moment in each round
                    self._check_places(self._plan.processes + count)
                released_at = time.monotonic()
                was_held = store.release(key, owner_token)
                assert was_held
                taken_at, owner_token = self._next_taking()
                seconds.append(taken_at - released_at)
        return idle

    def _next_taking(self) -> Any:
        """Wait until a run has taken the lock. Returns the time, and its owner token."""
        try:
            return self._takings.get(timeout=GIVES_UP_AFTER)
        except queue.Empty:
            raise AssertionError(f"No run got a free lock in {GIVES_UP_AFTER:g} s") from None


def _server_for(processes: int) -> RedisServer:
    """A server that takes two connections of each process, or as many as the machine allows."""
    import resource  # not on Windows

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    needed, wanted = processes + 1000, 2 * processes + 1000
    if hard < needed:
        raise NotMeasuredError(
            f"Redis needs {needed:,} open files, and may have {hard:,}. "
            f"Raise the hard limit, as root with `ulimit -n {wanted}`."
        )
    files = min(wanted, hard)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, files), hard))
    return RedisServer("--maxclients", str(files - 32))  # Redis keeps 32 files for itself
