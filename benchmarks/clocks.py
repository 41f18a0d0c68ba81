"""What is measured with: CPU clocks of other processes, wall time, the server's own counts."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterable
from typing import Any

import redis

#: From the kernel's clock ids of processes: what the scheduler counts, in ns.
CPUCLOCK_SCHED = 2

#: Why CPU figures are missing, if they are.
NO_CPU_CLOCK = (
    ""
    if sys.platform == "linux"
    else "CPU time of other processes is measured on Linux only, by their CPU clocks."
)


def cpu_seconds(pids: Iterable[int]) -> float:
    """How long these processes have been on a CPU, with all threads that they have or had.

    The clock sums what ``/proc/<pid>/task/*/schedstat`` shows, and what ended threads have used.
    """
    return sum(time.clock_gettime((~pid << 3) | CPUCLOCK_SCHED) for pid in pids)


def seconds(call: Callable[[], object], times: int) -> float:
    """How long ``times`` calls take, by the wall."""
    began = time.perf_counter()
    for _ in range(times):
        call()
    return time.perf_counter() - began


def reads(client: redis.Redis) -> int:
    """How often the server has read from a client: once per round trip.

    Two answers differ by one for the question itself.
    """
    return int(client.info("stats")["total_reads_processed"])


def command_stats(client: redis.Redis) -> dict[str, dict[str, Any]]:
    """By command: its ``calls`` and the ``usec`` that the server spent in them."""
    stats = client.info("commandstats")
    return {name.removeprefix("cmdstat_"): row for name, row in stats.items()}


def commands_of(client: redis.Redis, monitor: Any, action: Callable[[], object]) -> list[str]:
    """The commands that ``action`` sends, in lower case; not those that scripts call."""
    client.echo("now")
    action()
    client.echo("over")
    heard: list[str] = []
    while monitor.next_command()["command"] != "ECHO now":
        pass
    while (command := monitor.next_command())["command"] != "ECHO over":
        if command["client_type"] != "lua":
            heard.append(command["command"].split(" ", 1)[0].lower())
    return heard
