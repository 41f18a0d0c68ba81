"""One lock from hand to hand: many processes stand in line, each holds it for a moment.

The ideal is the time in which somebody has to hold it, with nothing in between.
"""

from __future__ import annotations

import multiprocessing
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from multiprocessing.synchronize import Barrier
from typing import Any, NamedTuple

from redis_server import RedisServer

from .effort import Effort, in_turn, log
from .locks import LINES
from .report import OURS, Figure, Section, Spread, Table, spread

#: Seconds that each process holds the lock.
HOLD = 0.01
#: Seconds between two who come.
APART = 0.001
#: Seconds in which nothing happens: before the first one comes, after the last one came.
SETTLED = 0.02
#: What the connections of the processes are called, by their number.
NAMED = "turn-"
#: Seconds until a process that waits for the others gives up.
LONGEST = 120.0

_start: Barrier


class Turn(NamedTuple):
    """When the ``number``-th process had the lock and gave it back, by ``time.monotonic()``."""

    number: int
    began: float
    ended: float


class Round(NamedTuple):
    """What one round came to.

    Attributes:
        times_ideal: Its seconds, divided by those in which somebody had to hold the lock.
        overtakes: How many had the lock while one still waited whom the server had heard before.
        round_trips: Per hand-over, as the server counts them: from asking in vain to giving back.
        commands: Per hand-over, those inside scripts included.
    """

    times_ideal: float
    overtakes: int
    round_trips: float
    commands: float


def join(start: Barrier) -> None:
    """Initialise a process: all of them begin and end a round together."""
    global _start
    _start = start


def take_a_turn(contender: str, url: str, number: int, hold: float) -> Turn:
    """Come as the ``number``-th, wait for the lock and hold it for so long."""
    with LINES[contender](f"{url}?client_name={NAMED}{number}") as (acquire, release):
        _start.wait(LONGEST)
        time.sleep(SETTLED + number * APART)
        acquire()
        began = time.monotonic()
        time.sleep(hold)
        ended = time.monotonic()
        release()
        _start.wait(LONGEST)  # whoever goes is heard by the server, which counts
    return Turn(number, began, ended)


class Handoff:
    """Processes that are there for all rounds.

    Args:
        processes: How many stand in line.
        hold: Seconds that each holds the lock.
    """

    def __init__(self, processes: int, hold: float) -> None:
        self._processes = processes
        self._hold = hold
        context = multiprocessing.get_context("spawn")
        self._start = context.Barrier(processes + 1)
        self._pool = ProcessPoolExecutor(processes, context, join, (self._start,))

    def round(self, contender: str) -> Round:
        """All stand in line while we hold the lock, and then have it one after the other."""
        with RedisServer() as server, server.client() as client, ExitStack() as stack:
            url = server.url()
            with LINES[contender](url) as (acquire, release):
                acquire()
                release()  # loads its script
                acquire()
                jobs = [
                    self._pool.submit(take_a_turn, contender, url, number, self._hold)
                    for number in range(self._processes)
                ]
                self._await_all()
                monitor = stack.enter_context(server.client().monitor())
                names = {entry["addr"]: entry["name"] for entry in client.client_list()}
                before = client.info("all")
                self._start.wait(LONGEST)
                arrivals = _arrivals(monitor, names, self._processes)
                stack.close()  # while it is monitored, Redis takes three times as long for a script
                time.sleep(SETTLED)
                released = time.monotonic()
                release()
                self._await_all()
                after = client.info("all")
                self._start.wait(LONGEST)
            turns = sorted((job.result() for job in jobs), key=lambda turn: turn.began)
        seconds = turns[-1].ended - released
        return Round(
            times_ideal=seconds / (self._processes * self._hold),
            overtakes=overtakes([arrivals.index(turn.number) for turn in turns]),
            # Three are ours: the end of MONITOR, the release with which it began, and INFO.
            round_trips=(_reads(after) - _reads(before) - 3) / self._processes,
            commands=(_calls(after) - _calls(before)) / self._processes,
        )

    def close(self) -> None:
        """End the processes."""
        self._pool.shutdown()

    def _await_all(self) -> None:
        while self._start.n_waiting < self._processes:
            time.sleep(0.01)


def overtakes(arrivals: Sequence[int]) -> int:
    """How many of these had their turn before one who had arrived earlier.

    Args:
        arrivals: Who was the how manieth to arrive, in the order of the turns.
    """
    count, first_to_wait = 0, len(arrivals)
    for arrival in reversed(arrivals):
        count += arrival > first_to_wait
        first_to_wait = min(first_to_wait, arrival)
    return count


def _arrivals(monitor: Any, names: Mapping[str, str], processes: int) -> list[int]:
    """Wait until the server has heard all processes, and return their numbers in that order."""
    heard: list[int] = []
    while len(heard) < processes:
        command = monitor.next_command()
        name = names.get(f"{command['client_address']}:{command['client_port']}", "")
        if name.startswith(NAMED) and int(name.removeprefix(NAMED)) not in heard:
            heard.append(int(name.removeprefix(NAMED)))
    return heard


def measure(effort: Effort) -> Section:
    """All contenders side by side."""
    absent = _absent()
    names = [name for name in LINES if name not in absent]
    log(f"starting {effort.processes} processes")
    handoff = Handoff(effort.processes, HOLD)
    rounds = defaultdict(list)
    try:
        for name in in_turn("waiting", names, effort.rounds):
            rounds[name].append(handoff.round(name))
    finally:
        handoff.close()
    measured = {name: rounds[name][1:] for name in names}
    what = f"{effort.processes} processes wait, {HOLD * 1000:g} ms each"
    columns = ("x ideal", "most overtakes", "round trips per hand-over", "commands per hand-over")
    rows = {name: _row(kept) for name, kept in measured.items()}
    times_ideal, overtaken, round_trips, _ = rows[OURS]
    figures = [
        Figure(f"{what}: x ideal", times_ideal, 1.15),
        Figure(f"{what}: overtakes", overtaken, 0),
        Figure("round trips of a hand-over", round_trips, 4),
    ]
    return Section([Table(what, columns, rows, absent=absent)], figures)


def _row(rounds: Sequence[Round]) -> tuple[Spread, float, Spread, Spread]:
    return (
        spread(turn.times_ideal for turn in rounds),
        float(max(turn.overtakes for turn in rounds)),
        spread(turn.round_trips for turn in rounds),
        spread(turn.commands for turn in rounds),
    )


def _absent() -> Mapping[str, str]:
    """Why a lock cannot be waited for, by its name."""
    absent = {}
    with RedisServer() as server:
        for name, make in LINES.items():
            try:
                with make(server.url()) as (acquire, release):
                    acquire()
                    release()
            except Exception as error:  # noqa: BLE001  # an old peer may fail in any way
                absent[name] = f"{type(error).__name__}: {error}"
    return absent


def _reads(info: dict[str, Any]) -> int:
    return int(info["total_reads_processed"])


def _calls(info: dict[str, Any]) -> int:
    return sum(
        row["calls"]
        for name, row in info.items()
        if name.startswith("cmdstat_") and name != "cmdstat_info"
    )
