"""What a run costs a prefork worker, and how often it asks the lock server.

One worker with one slot per contender. All of them are up all the time; each has its turn.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

import redis

from celery_singleton_lock.testing import held
from fleet import Fleet, FleetError

from . import contenders
from .clocks import NO_CPU_CLOCK, cpu_seconds, reads
from .contenders import DONE
from .effort import Effort, log
from .report import Figure, Section, Spread, Table, ratios, spread
from .turns import in_short_turns

#: Seconds until the main process has done what follows on a run.
SETTLED = 0.005
#: Seconds that a turn may take.
LONGEST = 120.0
#: Seconds until a contender that has run nothing is left out.
SUCCEEDED_WITHIN = 20.0
#: A queue from which nobody takes anything.
NOWHERE = "nowhere"
SKU = "anvil"


class NoSuccessError(RuntimeError):
    """A contender's task fails here."""


class Worker(NamedTuple):
    """A contender's worker."""

    contender: Any
    pids: Sequence[int]


class Turn(NamedTuple):
    """What one turn cost, per run.

    Attributes:
        cpu: Seconds of the worker's main process and its child.
        publish_cpu: Seconds of the caller.
        round_trips: To the lock server, caller and worker together.
    """

    cpu: float
    publish_cpu: float
    round_trips: float


class Servers(NamedTuple):
    """Clients of the two servers."""

    broker: redis.Redis
    locks: redis.Redis


def measure(servers: Servers, effort: Effort) -> Section:
    """All contenders side by side."""
    found, absent = contenders.load_all(contenders.NAMES)
    with running(found, absent, servers.broker) as workers:

        def action(name: str, times: int) -> Turn:
            return _turn(workers[name].contender, workers[name].pids, servers, times)

        measured = in_short_turns("runs", workers, effort.rounds, effort.runs, action)
        publish = {
            name: _publish_trips(workers[name].contender, servers.locks) for name in measured
        }
        skip = _skip_trips(workers["ours"].contender, servers)
        limited = _limited_trips(workers["ours"].contender, servers)
    tables = [_trips_table(measured, publish, absent)]
    figures = _trip_figures(measured, publish, skip) + limited
    if NO_CPU_CLOCK:
        log(NO_CPU_CLOCK)
    else:
        tables.insert(0, _cpu_table(measured, absent))
        figures = _cpu_figures(measured) + figures
    return Section(tables, figures)


@contextmanager
def running(
    found: Mapping[str, Any], absent: dict[str, str], broker: redis.Redis
) -> Iterator[dict[str, Worker]]:
    """A worker for each contender; one that does not run its task is added to the ``absent``."""
    workers = {}
    with ExitStack() as stack:
        for name, contender in found.items():
            log(f"starting the worker of {contenders.NAMES[name]}")
            fleet = stack.enter_context(Fleet(contender.app, name))
            fleet.start_worker("worker", 1, contender.app.conf.task_default_queue)
            try:
                fleet.wait_until_ready()
                _check_run(contender, broker)
            except (FleetError, NoSuccessError) as error:
                absent[contenders.NAMES[name]] = str(error).strip().splitlines()[-1]
                fleet.stop()
                continue
            workers[name] = Worker(contender, _pids(contender.app, f"worker@{name}"))
        yield workers


def _check_run(contender: Any, broker: redis.Redis) -> None:
    """A task that fails is fast, and must not look so."""
    follow = contender.app.tasks["report"].si()  # only after a success
    contender.noop.apply_async((0, SKU), link=follow)
    if not broker.blpop([DONE], timeout=SUCCEEDED_WITHIN):
        raise NoSuccessError(f"Its task has not succeeded within {SUCCEEDED_WITHIN:g} s.")


def _pids(app: Any, node: str) -> list[int]:
    stats = app.control.inspect(destination=[node], timeout=10).stats()[node]
    return [stats["pid"], *stats["pool"]["processes"]]


def _turn(contender: Any, pids: Sequence[int], servers: Servers, runs: int) -> Turn:
    first = time.monotonic_ns()  # no call is made twice
    asked = reads(servers.locks)
    began = 0.0 if NO_CPU_CLOCK else cpu_seconds(pids)
    publishing = time.thread_time()
    for number in range(first, first + runs):
        contender.noop.delay(number, SKU)
    publishing = time.thread_time() - publishing
    _wait_until_done(contender, servers.broker)
    cpu = 0.0 if NO_CPU_CLOCK else cpu_seconds(pids) - began
    round_trips = reads(servers.locks) - asked - 1
    return Turn(cpu / runs, publishing / runs, round_trips / runs)


def _wait_until_done(contender: Any, broker: redis.Redis) -> None:
    contender.app.tasks["report"].delay()
    if not broker.blpop([DONE], timeout=LONGEST):
        raise RuntimeError(f"{contender.app.main}: not done in {LONGEST:g} s")
    time.sleep(SETTLED)


def _publish_trips(contender: Any, locks: redis.Redis, times: int = 50) -> float:
    first, asked = time.monotonic_ns(), reads(locks)
    for number in range(first, first + times):
        contender.noop.apply_async((number, SKU), queue=NOWHERE)
    return (reads(locks) - asked - 1) / times


def _skip_trips(ours: Any, servers: Servers, times: int = 50) -> float:
    """Round trips of a run that is skipped, while an equal call seems to be running."""
    call = (time.monotonic_ns(), SKU)
    with held(ours.noop.lock(*call)):
        asked = reads(servers.locks)
        for _ in range(times):
            ours.noop.delay(*call)
        _wait_until_done(ours, servers.broker)
        return (reads(servers.locks) - asked - 1) / times


def _limited_trips(ours: Any, servers: Servers, times: int = 50) -> list[Figure]:
    """Round trips of runs whose rate or limit is not reached."""
    figures = []
    for what, task in (("a rate", ours.with_rate), ("a callable limit", ours.with_callable)):
        asked = reads(servers.locks)
        for number in range(times):
            task.delay(number, SKU)
        _wait_until_done(ours, servers.broker)
        trips = (reads(servers.locks) - asked - 1) / times
        figures.append(Figure(f"round trips of a run with {what}", trips, 2))
    return figures


def _cpu(turns: Sequence[Turn]) -> list[float]:
    return [turn.cpu * 1e6 for turn in turns]


def _cpu_table(measured: Mapping[str, Sequence[Turn]], absent: Mapping[str, str]) -> Table:
    plain, hooks = _cpu(measured["plain"]), _cpu(measured["hooks"])
    rows: dict[str, list[Spread | float | None]] = {}
    for name, turns in measured.items():
        cpu = _cpu(turns)
        above = spread(used - least for used, least in zip(cpu, plain, strict=True))
        caller = spread(turn.publish_cpu * 1e6 for turn in turns)
        is_plain = name == "plain"
        rows[contenders.NAMES[name]] = [
            *(ratios(cpu, hooks), spread(cpu), None if is_plain else above, caller)
        ]
    return Table(
        "CPU time of an empty task",
        ("worker, x bare hooks", "worker, µs", "worker, µs above plain", "caller, µs"),
        rows,
        absent=absent,
    )


def _trips_table(
    measured: Mapping[str, Sequence[Turn]], publish: Mapping[str, float], absent: Mapping[str, str]
) -> Table:
    rows: dict[str, list[Spread | float | None]] = {
        contenders.NAMES[name]: [_run_trips(turns, publish[name]), publish[name]]
        for name, turns in measured.items()
    }
    return Table("Round trips to the lock server", ("per run", "per publish"), rows, absent=absent)


def _run_trips(turns: Sequence[Turn], publish: float) -> Spread:
    return spread(turn.round_trips - publish for turn in turns)


def _cpu_figures(measured: Mapping[str, Sequence[Turn]]) -> list[Figure]:
    return [
        Figure(
            f"prefork worker CPU per empty task, x {contenders.NAMES[name]}",
            ratios(_cpu(measured["ours"]), _cpu(measured[name])),
            must,
        )
        for name, must in (("hooks", 1.08), ("redis_py_lock", 1.1))
    ]


def _trip_figures(
    measured: Mapping[str, Sequence[Turn]], publish: Mapping[str, float], skip: float
) -> list[Figure]:
    return [
        Figure("round trips of a run", _run_trips(measured["ours"], publish["ours"]), 2),
        Figure("round trips of a publish", publish["ours"], 0),
        Figure("round trips of a skipped duplicate", skip, 1),
    ]
