"""A hot lock, as in a flash sale: how many orders pass in a second, and in which order.

Two workers with two processes each, which log at INFO. All calls are published in a row.
"""

from __future__ import annotations

import os
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from importlib.util import find_spec
from itertools import pairwise
from typing import Any, NamedTuple
from uuid import uuid4

import redis

from fleet import Fleet
from rabbitmq_server import RabbitmqServer, RabbitmqServerNotFound
from redis_server import RedisServer

from .contenders import NAMES, hot
from .effort import Effort, in_turn, log
from .report import Figure, Section, Spread, Table, ratios, spread

WORKERS, SLOTS = 2, 2
#: Seconds of a body that is not empty.
BODY = 0.005
#: How many calls at the head of a burst get a ticket.
TICKETS = 10
#: Seconds until all orders of a sale have passed.
LONGEST = 300.0


class Sale(NamedTuple):
    """What one burst of orders came to.

    Attributes:
        rate: Orders a second, from the first body to the last.
        overtakers: The most later calls that started before one of the first :data:`TICKETS`.
        places_lost: The most places that a call started later than it was published.
    """

    rate: float
    overtakers: int
    places_lost: int


class Round(NamedTuple):
    """The sales of one contender: two that were queued beforehand, and one on idle workers."""

    empty: Sale
    slow: Sale
    live: Sale


def measure(locks: redis.Redis, effort: Effort) -> Section:
    """All contenders side by side, on one broker after the other."""
    names, absent = ["ours", "redis_py_lock", "python_redis_lock"], {}
    if not find_spec("redis_lock"):
        absent[NAMES[names.pop()]] = "It is not installed."
    tables, figures = [], []
    for broker, url in _brokers(absent):
        rounds = _rounds(url, locks, names, effort)
        rows = {NAMES[name]: _row(name, rounds) for name in names}
        tables.append(Table(f"One hot lock, {broker} as the broker", COLUMNS, rows, absent=absent))
        if broker == "Redis":
            figures = _figures(rows[NAMES["ours"]])
    return Section(tables, figures)


def _brokers(absent: dict[str, str]) -> Iterator[tuple[str, str]]:
    with RedisServer() as server:
        yield "Redis", server.url()
    with ExitStack() as stack:
        try:
            rabbitmq = stack.enter_context(RabbitmqServer())
        except RabbitmqServerNotFound as error:
            absent["RabbitMQ"] = str(error)
            return
        yield f"RabbitMQ {'.'.join(map(str, rabbitmq.version[:2]))}", rabbitmq.url


def _rounds(
    url: str, locks: redis.Redis, names: Sequence[str], effort: Effort
) -> dict[str, list[Round]]:
    os.environ[hot.BROKER] = url
    app, rounds = hot.new_app(url), defaultdict(list)
    with Fleet(app, "hot") as fleet:
        for number in range(WORKERS):
            fleet.start_worker(f"worker{number}", SLOTS, hot.QUEUE, loglevel="INFO")
        fleet.wait_until_ready()
        for name in in_turn("hot", names, min(effort.rounds, 5)):  # a round takes half a minute
            task, count = app.tasks[name], effort.orders
            empty = _sale(task, locks, count, 0.0, is_queued_first=True)
            slow = _sale(task, locks, count // 4, BODY, is_queued_first=True)
            live = _sale(task, locks, count // 10, BODY, is_queued_first=False)
            rounds[name].append(Round(empty, slow, live))
            log(f"  {name}: " + ", ".join(f"{s.rate:.0f}/s {s[1:]}" for s in rounds[name][-1]))
    return {name: found[1:] for name, found in rounds.items()}


def _sale(task: Any, locks: redis.Redis, count: int, seconds: float, is_queued_first: bool) -> Sale:
    """Sell a new product, so that no worker expects its lock to be held."""
    control, sku = task.app.control, str(uuid4())
    locks.delete(hot.ORDERED)
    if is_queued_first:  # or the publisher would set the pace
        control.cancel_consumer(hot.QUEUE, reply=True, limit=WORKERS, timeout=LONGEST)
        time.sleep(1.2)  # a worker's last BRPOP lasts a second, and would get the first call
    with task.app.producer_or_acquire() as producer:
        for number in range(count):
            task.apply_async((sku, number, seconds), producer=producer)
    if is_queued_first:
        control.add_consumer(hot.QUEUE)
    give_up_at = time.monotonic() + LONGEST
    while locks.llen(hot.ORDERED) < count and time.monotonic() < give_up_at:
        time.sleep(0.1)
    runs = sorted(tuple(map(float, run.split())) for run in locks.lrange(hot.ORDERED, 0, -1))
    numbers = [int(number) for _, _, number in runs]
    if sorted(numbers) != list(range(count)):
        raise RuntimeError(f"{task.name}: an order was lost, or ran twice")
    if any(later[0] < earlier[1] for earlier, later in pairwise(runs)):
        raise RuntimeError(f"{task.name}: two orders overlapped")
    return Sale(
        rate=(count - 1) / (runs[-1][0] - runs[0][0]),
        overtakers=max(
            sum(other > first for other in numbers[: numbers.index(first)])
            for first in range(TICKETS)
        ),
        places_lost=max(place - number for place, number in enumerate(numbers)),
    )


COLUMNS = (
    "empty orders a second",
    "x the best lock in the body",
    f"orders of {BODY * 1000:g} ms a second",
    "x the best lock in the body",
    f"calls that overtake one of the first {TICKETS}",
    "most places that a call lost",
)


def _row(name: str, rounds: Mapping[str, Sequence[Round]]) -> list[Spread | float | None]:
    row: list[Spread | float | None] = []
    for kind in "empty", "slow":
        rates = {each: [getattr(r, kind).rate for r in found] for each, found in rounds.items()}
        in_body = (found for each, found in rates.items() if each != "ours")
        best = max(in_body, key=lambda found: spread(found).median)
        row += spread(rates[name]), ratios(rates[name], best)
    overtakers = spread(max(sale.overtakers for sale in sales) for sales in rounds[name])
    return [*row, overtakers, max(sale.places_lost for sales in rounds[name] for sale in sales)]


def _figures(ours: Sequence[Any]) -> list[Figure]:
    what = "hot lock: orders a second with {} bodies, x the best lock in the body"
    return [
        Figure(what.format("empty"), ours[1], 0.55, is_least=True),
        Figure(what.format(f"{BODY * 1000:g} ms"), ours[3], 0.81, is_least=True),
        Figure(f"hot lock: {COLUMNS[4]}", ours[4], 8),
        Figure(f"hot lock: {COLUMNS[5]}", ours[5], 199),
    ]
