"""Runs that wait for one lock in a worker, by broker: what they cost others, and each other."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from typing import Any, NamedTuple

import redis

from fleet import Fleet
from redis_server import RedisServer
from support.started.rabbitmq_server import RabbitmqServer, RabbitmqServerNotFound

from .contenders import waiters
from .effort import Effort, log
from .report import Figure, Section, Spread, Table, spread

#: Seconds that each run holds the lock.
HOLD = 0.005
#: Seconds until all has come to pass.
LONGEST = 300.0
#: Tasks without a lock whose way is measured.
PASSERS = 20


class Broker(NamedTuple):
    """A worker with two slots, on one broker."""

    app: Any
    locks: redis.Redis


def measure(server: RedisServer, effort: Effort) -> Section:
    """One broker after the other."""
    # It waits for runs: longer than redis-py would wait for an answer.
    with server.client(socket_timeout=None) as locks:
        return _measure(locks, effort)


def _measure(locks: redis.Redis, effort: Effort) -> Section:
    rows: dict[str, list[Spread | float | None]] = {}
    absent: dict[str, str] = {}
    for name, broker in _brokers(locks, absent):
        log(f"brokers: {effort.waiters} and {effort.waiters // 4} runs wait on {name}")
        alone = _passing(broker)
        with broker.app.tasks["hold"].lock(0.0):
            _send(broker, effort.waiters, 0.0)
            beside = _passing(broker)
        _ended(broker, effort.waiters)
        with broker.app.tasks["hold"].lock(0.0):
            _send(broker, effort.waiters // 4, HOLD)
            _passing(broker)
        rows[name] = [alone, beside, _idle(_ended(broker, effort.waiters // 4))]
    title = f"{effort.waiters:,} and {effort.waiters // 4:,} tasks waiting in a worker, by broker"
    columns = (
        "latency of a task without a lock, ms",
        f"the same with {effort.waiters:,} waiting, ms",
        f"idle time of the lock with {effort.waiters // 4:,} waiting, ms",
    )
    return Section([Table(title, columns, rows, drawn=2, absent=absent)], _figures(rows))


def _figures(rows: Mapping[str, list[Any]]) -> list[Figure]:
    """RabbitMQ beside Redis."""
    least = rows["Redis"][2].median
    return [
        Figure(f"{name}: idle time of the lock, x that on Redis", row[2].median / least, 1.25)
        for name, row in rows.items()
        if name != "Redis"
    ]


def _brokers(locks: redis.Redis, absent: dict[str, str]) -> Iterator[tuple[str, Broker]]:
    with RedisServer() as server, _worker(server.url(), {}, locks) as broker:
        yield "Redis", broker
    with ExitStack() as stack:
        try:
            rabbitmq = stack.enter_context(RabbitmqServer())
        except RabbitmqServerNotFound as error:
            absent["RabbitMQ"] = str(error)
            return
        version = ".".join(map(str, rabbitmq.version[:2]))
        for kind in "classic", "quorum":
            # One queue name is in one virtual host once.
            rabbitmq.control("add_vhost", kind)
            rabbitmq.control("set_permissions", "--vhost", kind, "guest", ".*", ".*", ".*")
            url = rabbitmq.url.removesuffix("/") + kind
            with _worker(url, {"x-queue-type": kind}, locks) as broker:
                yield f"RabbitMQ {version}, {kind} queue", broker


@contextmanager
def _worker(url: str, arguments: dict[str, Any], locks: redis.Redis) -> Iterator[Broker]:
    os.environ[waiters.QUEUE] = json.dumps([url, arguments])
    app = waiters.new_app(url, arguments)
    with Fleet(app, "waiters") as fleet:
        fleet.start_worker("worker", 2, app.conf.task_default_queue)
        fleet.wait_until_ready()
        yield Broker(app, locks)


def _send(broker: Broker, count: int, seconds: float) -> None:
    with broker.app.producer_or_acquire() as producer:
        for _ in range(count):
            broker.app.tasks["hold"].apply_async((seconds,), producer=producer)


def _passing(broker: Broker) -> Spread:
    """Milliseconds from the call of a task that needs no lock to its body."""
    took = []
    for number in range(PASSERS + 1):
        called = time.monotonic()
        broker.app.tasks["pass_by"].delay()
        ran = json.loads(_next(broker, waiters.PASSED))
        if number:  # the first one comes after all that was sent before
            took.append((ran - called) * 1000)
    return spread(took)


def _ended(broker: Broker, count: int) -> list[tuple[float, float]]:
    """When so many runs had the lock."""
    return sorted(tuple(json.loads(_next(broker, waiters.HELD))) for _ in range(count))


def _next(broker: Broker, where: str) -> str:
    found = broker.locks.blpop([where], timeout=LONGEST)
    if not found:
        raise RuntimeError(f"{where}: nothing within {LONGEST:g} s")
    return str(found[1])


def _idle(turns: list[tuple[float, float]]) -> Spread:
    """Milliseconds between two turns."""
    return spread((after[0] - before[1]) * 1000 for before, after in pairwise(turns))
