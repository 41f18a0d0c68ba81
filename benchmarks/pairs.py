"""A lock that is taken and released, in one process: the wall, and the server's part."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple

import redis

from redis_server import RedisServer

from .clocks import NO_CPU_CLOCK, command_stats, commands_of, cpu_seconds, seconds
from .effort import Effort
from .locks import BARE, MANUAL, NEW_NAMES, PAIRS, REDIS_PY, REDIS_PY_NEW_NAMES, STORE
from .report import Figure, Section, Spread, Table, ratios, spread
from .turns import in_short_turns

PINGS = "two PINGs"


class Turn(NamedTuple):
    """What one pair cost, in µs.

    Attributes:
        wall: As its process saw it.
        commands: What the server spent in the commands that the process sent.
        server: CPU of the server process, with reading and answering.
    """

    wall: float
    commands: float
    server: float


class Contender(NamedTuple):
    """One way to take and release a lock, and the commands that it sends."""

    action: Callable[[], object]
    sends: Counter[str]


def measure(server: RedisServer, effort: Effort) -> Section:
    """All contenders side by side."""
    with server.client() as client, ExitStack() as stack:
        found, absent = _contenders(stack, client, server.url())

        def action(name: str, times: int) -> Turn:
            return _turn(found[name], server, client, times)

        measured = in_short_turns("pairs", found, effort.rounds, effort.pairs, action)
    return Section(
        [_wall_table(measured, found, absent), _server_table(measured, absent)], _figures(measured)
    )


def _contenders(
    stack: ExitStack, client: redis.Redis, url: str
) -> tuple[dict[str, Contender], dict[str, str]]:
    pinged = stack.enter_context(redis.Redis.from_url(url))
    actions: dict[str, Callable[[], object]] = {PINGS: partial(both, pinged.ping, pinged.ping)}
    absent = {}
    for name, make in PAIRS.items():
        try:
            acquire, release = stack.enter_context(make(url))
        except Exception as error:  # noqa: BLE001  # an old peer may fail in any way
            absent[name] = f"{type(error).__name__}: {error}"
        else:
            actions[name] = partial(both, acquire, release)
    found = {}
    for name, action in actions.items():
        action()  # connects, and loads its scripts
        with client.monitor() as monitor:
            found[name] = Contender(action, Counter(commands_of(client, monitor, action)))
    return found, absent


def both(acquire: Callable[[], object], release: Callable[[], object]) -> None:
    """Take and release."""
    acquire()
    release()


def _turn(contender: Contender, server: RedisServer, client: redis.Redis, times: int) -> Turn:
    client.config_resetstat()
    pids = [] if NO_CPU_CLOCK else [server.process.pid]
    began = cpu_seconds(pids)
    wall = seconds(contender.action, times)
    cpu = cpu_seconds(pids) - began
    stats = command_stats(client)
    # What a script calls counts under the same names: the mean of a command stands for both.
    in_commands = sum(
        sent * stats[name]["usec"] / stats[name]["calls"] for name, sent in contender.sends.items()
    )
    return Turn(wall / times * 1e6, in_commands, cpu / times * 1e6)


def _wall_table(
    measured: Mapping[str, list[Turn]],
    found: Mapping[str, Contender],
    absent: Mapping[str, str],
) -> Table:
    pings = [turn.wall for turn in measured[PINGS]]
    rows: dict[str, list[Spread | float | None]] = {}
    for name, turns in measured.items():
        wall = [turn.wall for turn in turns]
        rows[name] = [ratios(wall, pings), spread(wall), float(found[name].sends.total())]
    columns = ("x two PINGs", "µs", "round trips")
    return Table("Acquiring and releasing a lock in one process", columns, rows, absent=absent)


def _server_table(measured: Mapping[str, list[Turn]], absent: Mapping[str, str]) -> Table:
    bare = [turn.commands for turn in measured[BARE]]
    rows: dict[str, list[Spread | float | None]] = {}
    for name, turns in measured.items():
        commands = [turn.commands for turn in turns]
        process = None if NO_CPU_CLOCK else spread(turn.server for turn in turns)
        rows[name] = [ratios(commands, bare), spread(commands), process]
    columns = (
        "x SET NX PX + compare-and-delete",
        "in its commands, µs",
        "whole process, µs of CPU",
    )
    return Table(
        "Time that Redis spends on acquiring and releasing a lock", columns, rows, absent=absent
    )


def _figures(measured: Mapping[str, list[Turn]]) -> list[Figure]:
    def of(name: str, what: str) -> list[float]:
        return [float(getattr(turn, what)) for turn in measured[name]]

    pings, bare, ours = of(PINGS, "wall"), of(BARE, "commands"), of(STORE, "commands")
    manual = ratios(of(MANUAL, "wall"), of(REDIS_PY, "wall"))
    new_names = ratios(of(NEW_NAMES, "wall"), of(REDIS_PY_NEW_NAMES, "wall"))
    return [
        Figure(
            "lock store: acquire and release, x two PINGs", ratios(of(STORE, "wall"), pings), 1.1
        ),
        Figure("manual lock: acquire and release, x redis-py's Lock", manual, 1.0),
        Figure("the same with a new name each time, x redis-py's Lock", new_names, 1.1),
        Figure("time in Redis commands, x SET NX PX + compare-and-delete", ratios(ours, bare), 4),
    ]
