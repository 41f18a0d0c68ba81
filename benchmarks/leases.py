"""Many leases that are held at once: who renews them, and in how many trips."""

from __future__ import annotations

import threading
import time
from typing import Any

import redis

from redis_server import RedisServer

from .clocks import reads
from .effort import Effort, log
from .ours import app_of, take
from .report import OURS, Figure, Section, Spread, Table, spread

TTL = 12.0
#: Seconds that the leases get to fall into step, so that they are renewed together.
SETTLING = 4.0
#: Seconds for which the server is watched.
WATCHED = 10.0
#: Seconds without a renewal that part two trips.
PAUSE = 0.25


def measure(server: RedisServer, effort: Effort) -> Section:
    """Take the leases, and look at the server for a while."""
    log(f"{effort.leases} leases: {SETTLING + WATCHED:g} s")
    others = set(threading.enumerate())
    app = app_of(server.url(), TTL)
    with server.client() as client, server.client() as heard:
        held = [take(app, number) for number in range(effort.leases)]
        time.sleep(SETTLING)
        with heard.monitor() as monitor:
            asked = reads(client)
            time.sleep(WATCHED)
            threads = len(set(threading.enumerate()) - others)
            asked = reads(client) - asked - 1
            trips = _trips(client, monitor)
        for lease in held:
            lease.release()
    per_second = (len(trips) - 1) / (trips[-1][0] - trips[0][0])
    row: list[Spread | float | None] = [
        per_second,
        spread(map(len, trips)),
        asked / len(trips),
        float(threads),
    ]
    columns = (
        "round trips per second",
        "scripts per round trip",
        "socket reads by Redis per round trip",
        "threads",
    )
    what = f"{effort.leases:,} leases"
    return Section(
        [Table(f"{what} held at once", columns, {OURS: row})],
        [
            Figure(f"{what}: round trips per second", per_second, 1),
            Figure(f"{what}: renewal threads", threads, 1),
        ],
    )


def _trips(client: redis.Redis, monitor: Any) -> list[list[float]]:
    """When the server ran the scripts of each trip."""
    client.echo("over")
    trips: list[list[float]] = []
    while (command := monitor.next_command())["command"] != "ECHO over":
        if not command["command"].startswith("EVALSHA"):
            continue
        if not trips or command["time"] - trips[-1][-1] > PAUSE:
            trips.append([])
        trips[-1].append(command["time"])
    return trips
