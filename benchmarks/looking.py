"""What the command line and the metrics cost Redis while a large fleet waits."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from secrets import token_hex
from typing import Any
from uuid import uuid4

from celery.bin.base import CLIContext
from click.testing import CliRunner

from celery_singleton_lock import SingletonTask, locks
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.cli import singleton
from celery_singleton_lock.locking.stores.base import Claimant, LockRequest, Parked, ParkedRun
from redis_server import RedisServer

from .clocks import cpu_seconds, reads
from .effort import Effort, log
from .ours import app_of
from .report import Spread, Table, spread

TASK = "shop.report"
WAITING_RUN = str(uuid4())
#: Seconds for which locks and places stay, with no process to renew them.
STAYS = 3600


def table(effort: Effort) -> Table:
    """Look at one long line, and at as many locks with one waiting process each."""
    rows: dict[str, list[Spread | float]] = {}
    columns: list[str] = []
    for shape, count in (("one lock", 1), ("one lock each", effort.fleet)):
        log(f"looking: {shape}")
        columns += [f"{shape}: Redis CPU in ms", "round trips", "longest command, ms"]
        slowlog = "--slowlog-log-slower-than", "20", "--slowlog-max-len", "100000"
        with RedisServer(*slowlog) as server, server.client() as client:
            for name, look in _looks(_app_with_lines(server, effort.fleet, count)).items():
                turns = range(math.ceil(effort.rounds / 5))
                costs = [_cost(server, client, look) for _ in turns]
                medians = (spread(column).median for column in zip(*costs, strict=True))
                rows.setdefault(name, []).extend(medians)
    return Table(f"Inspecting {effort.fleet:,} waiting processes", columns, rows)


def _app_with_lines(server: RedisServer, processes: int, count: int) -> Any:
    """An app with ``count`` held locks, for which so many processes wait."""
    app = app_of(server.url())
    app.conf.broker_transport_options = {"polling_interval": 0.001}

    @app.task(base=SingletonTask, name=TASK, shared=False)
    def report(number: int) -> None:
        """Is never called."""

    store, keys = AppLocks.of(app).store, [report.lock(number).key for number in range(count)]
    for key in keys:
        holder = Claimant(str(uuid4()), "celery@holder", 1)
        store.acquire(LockRequest(key, "holder", STAYS, holder))
    for n in range(processes):
        run = ParkedRun(n + 1, token_hex(16), str(uuid4()) if n else WAITING_RUN)
        store.park([Parked(keys[n % count], token_hex(8), f"celery@{n}", 1, [run], may_doze=True)])
    with server.client() as client:
        keep_all = "for _, k in ipairs(redis.call('KEYS', '*')) do redis.call('EXPIRE', k, %d) end"
        client.eval(keep_all % STAYS, 0)
    assert sum(map(len, store.lines(keys))) == processes
    store.status(keys[0])  # loads the script, as the next line does
    store.seats(keys[:1])
    return app


def _looks(app: Any) -> dict[str, Callable[[], object]]:
    looks: dict[str, Callable[[], object]] = {
        "list": partial(_command, app, "list"),
        "holder": partial(_command, app, "holder", TASK, "0"),
        "why, for a task": partial(_command, app, "why", TASK),
        "why, for a waiting task id": partial(_command, app, "why", WAITING_RUN),
        "why, for an unknown id prefix": partial(_command, app, "why", "nobody"),
        "doctor": partial(_command, app, "doctor"),
        "locks(app)": lambda: list(locks(app)),
    }
    try:
        from celery_singleton_lock import prometheus
    except ImportError:
        log("looking: no scrape, because prometheus_client is not installed")
        return looks
    watch = prometheus.watch_locks(app)
    return {**looks, "a scrape of watch_locks": lambda: list(watch.collect())}


def _command(app: Any, *words: str) -> None:
    """Run ``celery singleton`` in this process. No worker answers."""
    context = CLIContext(app, no_color=True, workdir=None)
    words += ("--timeout", "0.001")
    result = CliRunner().invoke(singleton, words, obj=context, catch_exceptions=False)
    assert result.exit_code in (0, 1), result.output


def _cost(server: RedisServer, client: Any, look: Callable[[], object]) -> tuple[float, ...]:
    """The ms of the server's CPU, the round trips, and the ms of the longest command."""
    pids, read = [server.process.pid], reads(client)
    client.slowlog_reset()
    before = cpu_seconds(pids)
    look()
    used, read = cpu_seconds(pids) - before, reads(client) - read - 2
    logged = client.slowlog_get(100_000)
    ours = (entry for entry in logged if "SLOWLOG" not in str(entry) and "INFO" not in str(entry))
    return used * 1000, read, max((entry["duration"] for entry in ours), default=0) / 1000
