"""Pairs each recipe with the failure that breaks it, and runs our lock through the same one."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import takewhile
from typing import Any, NamedTuple

import redis
from redis.client import Monitor

from redis_server import RedisServer

from . import accidents, recipes
from .accidents import Outcome, Scene
from .buyers import prepare
from .ours import Ours
from .redlock import Redlock

Accident = Callable[[Scene], Outcome]


def _redlock(client: redis.Redis, name: str) -> Any:
    """Redlock as each of its servers sees it."""
    return Redlock([client], name)


class Row(NamedTuple):
    """One recipe, and the failure that breaks it.

    Attributes:
        title: What the recipe does.
        recipe: Makes the lock.
        accident: In words.
        happens: The accident.
        happens_to_ours: The same accident, where our lock has other servers.
    """

    title: str
    recipe: Callable[[redis.Redis, str], Any]
    accident: str
    happens: Accident
    happens_to_ours: Accident | None = None


ROWS = (
    Row(
        "SETNX and EXPIRE, as in tutorials",
        recipes.SetnxThenExpire,
        "none: 50 buyers, 10 tickets",
        accidents.no_accident,
    ),
    Row(
        "SETNX without an expiry",
        recipes.SetnxAlone,
        "the holder's process is killed",
        accidents.killed,
    ),
    Row(
        "SETNX, then EXPIRE",
        recipes.SetnxThenExpire,
        "the process is killed between the two commands",
        accidents.killed_halfway,
    ),
    Row(
        "acquire with a timeout, result ignored",
        recipes.AnswerIgnored,
        "buyers time out",
        accidents.impatience,
    ),
    Row(
        "return before the release",
        recipes.EarlyReturn,
        "the tickets are sold out",
        accidents.sold_out,
    ),
    Row(
        "SETNX with a timestamp, GETSET after it expires",
        recipes.TimeStamps,
        "a machine's clock is a minute ahead",
        accidents.clock_ahead,
    ),
    Row(
        "SETNX with a timestamp, GETSET after it expires",
        recipes.TimeStamps,
        "two clients find it expired at the same time",
        accidents.two_find_it_expired,
    ),
    Row(
        "SET NX EX, then DEL",
        recipes.SetThenDelete,
        "the work takes longer than the TTL",
        accidents.overrun,
    ),
    Row(
        "the same, released with WATCH and MULTI",
        recipes.WatchedRelease,
        "the work takes longer than the TTL",
        accidents.overrun,
    ),
    Row(
        "the same, released in Lua",
        recipes.ScriptedRelease,
        "the work takes longer than the TTL",
        accidents.overrun,
    ),
    Row(
        "the same, acquired in Lua",
        recipes.ScriptedAcquire,
        "Redis hangs, and the client retries",
        accidents.answer_lost,
    ),
    Row(
        "a lock object with extend()",
        recipes.Extendable,
        "the process is paused for longer than the TTL",
        accidents.paused,
    ),
    Row(
        "a watchdog that extends the lock",
        recipes.Watchdog,
        "the process is paused, then writes",
        accidents.late_write,
    ),
    Row(
        "Redlock on three servers",
        _redlock,
        "a server restarts and loses its data",
        accidents.redlock_forgets,
        accidents.forgets,
    ),
)


class Result(NamedTuple):
    """A row, as it was seen.

    Attributes:
        row: The row.
        theirs: What became of the recipe.
        ours: What became of our lock.
        commands: What the recipe asks of Redis to take a free lock and to release it.
    """

    row: Row
    theirs: Outcome
    ours: Outcome
    commands: str

    def as_json(self) -> dict[str, Any]:
        """For scripts."""
        return {
            "recipe": self.row.title,
            "accident": self.row.accident,
            "happened": self.theirs.happened,
            "ours": self.ours.happened,
            "commands": self.commands,
            "is_good": {"recipe": self.theirs.is_good, "ours": self.ours.is_good},
        }


def results() -> Iterator[Result]:
    """All rows in their order. The accidents happen at the same time, on locks of their own."""
    prepare()
    with RedisServer() as server, ThreadPoolExecutor(2 * len(ROWS)) as threads:
        commands = [commands_of(row.recipe, server) for row in ROWS]
        scenes = [
            (
                threads.submit(_play, row.happens, Scene(row.recipe, server, f"recipe-{number}")),
                threads.submit(
                    _play, row.happens_to_ours or row.happens, Scene(Ours, server, f"ours-{number}")
                ),
            )
            for number, row in enumerate(ROWS)
        ]
        for row, (theirs, ours), asked in zip(ROWS, scenes, commands, strict=True):
            yield Result(row, theirs.result(), ours.result(), asked)


def _play(accident: Accident, scene: Scene) -> Outcome:
    with scene:
        return accident(scene)


def commands_of(recipe: Callable[[redis.Redis, str], Any], server: RedisServer) -> str:
    """What it asks of an otherwise quiet server, to take a free lock and to release it."""
    lock = recipe(server.client(), "quiet")
    with server.client() as client, server.client() as watching:
        for _ in range(2):  # the first time it connects, and makes its scripts known
            with watching.monitor() as monitor:
                lock.acquire()
                lock.release()
                client.echo("")
                asked = list(takewhile(lambda command: command != "ECHO", _heard(monitor)))
    return ", ".join(asked)


def _heard(monitor: Monitor) -> Iterator[str]:
    """The names of the commands, but for those that scripts run."""
    for heard in monitor.listen():
        if heard["client_type"] != "lua":
            yield heard["command"].partition(" ")[0]
