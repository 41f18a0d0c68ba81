"""A hot lock, as in a flash sale: how many orders pass in a second, and in which order.

Two workers with two processes each, which log at INFO and acknowledge late.
"""

from __future__ import annotations

import os
import statistics
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from importlib.util import find_spec
from itertools import pairwise
from typing import Any, NamedTuple
from uuid import uuid4

import redis

from fleet import Fleet
from redis_server import RedisServer
from support.started.rabbitmq_server import RabbitmqServer, RabbitmqServerNotFound

from .contenders import NAMES, hot
from .effort import Effort, in_turn, log
from .network import at_a_distance
from .report import Figure, Section, Spread, Table, ratios, spread

WORKERS, SLOTS = 2, 2
#: How many calls at the head of a burst get a ticket.
TICKETS = 10
#: Seconds until all orders of a sale have passed.
LONGEST = 300.0
ONLY_LOCKS = {name: name for name in ("ours", "redis_py_lock", "python_redis_lock")}


class Scene(NamedTuple):
    """One kind of sale.

    Attributes:
        title: Its heading.
        must: The least that our rate should be, as a multiple of the best lock in the body.
        round_trip: Seconds from the workers to each server and back.
        body: Seconds that an order takes.
        is_live: Whether the workers run while the orders are published, and unrelated tasks follow.
        tasks: Each contender, and the name of its task.
    """

    title: str
    must: float | None
    round_trip: float = 0.001
    body: float = 0.005
    has_rabbitmq: bool = False
    stores_results: bool = False
    is_live: bool = False
    tasks: Mapping[str, str] = ONLY_LOCKS


SCENES = (
    Scene("orders of 5 ms, 1 ms to Redis", 0.9),
    Scene("the same with RabbitMQ as the broker", 0.73, has_rabbitmq=True),
    Scene("the same on Redis, with stored results", 0.53, stores_results=True),
    Scene("the same without results, among other tasks", None, is_live=True),
    Scene(
        "the README's recipe with stored results, beside a lock that remembers finished orders",
        0.92,
        stores_results=True,
        tasks={"ours": "recipe", "python_redis_lock": "remembering"},
    ),
    Scene("empty orders, on loopback", 0.55, round_trip=0.0, body=0.0),
)


class Sale(NamedTuple):
    """What one burst of orders came to.

    Attributes:
        rate: Orders a second, from the first body to the last.
        overtakers: The most later calls that started before one of the first :data:`TICKETS`.
        places_lost: The most places that a call started later than it was published.
        others_wait: The median ms from the publish of an unrelated task to its start; else 0.
    """

    rate: float
    overtakers: int
    places_lost: int
    others_wait: float


def measure(locks: RedisServer, effort: Effort) -> Section:
    """All contenders side by side, in one scene after the other."""
    absent = {}
    if not find_spec("redis_lock"):
        absent[NAMES["python_redis_lock"]] = "It is not installed."
    tables, figures, ours = [], [], []
    for scene in SCENES:
        title = f"One hot lock: {scene.title}"
        names = [name for name in scene.tasks if NAMES[name] not in absent]
        if names == ["ours"]:
            tables.append(Table(title, COLUMNS, {}, absent=absent))
            continue
        try:
            sales = _rounds(scene, locks, names, effort)
        except RabbitmqServerNotFound as error:
            tables.append(Table(title, COLUMNS, {}, absent={"all": str(error)}))
            continue
        rows = {NAMES[name]: _row(name, sales) for name in names}
        tables.append(Table(title, COLUMNS, rows, absent=absent))
        figures.append(_figure(scene, sales))
        ours += sales["ours"]
    figures.append(Figure(f"hot lock: {COLUMNS[2]}", max(sale.overtakers for sale in ours), 8))
    figures.append(Figure(f"hot lock: {COLUMNS[3]}", max(sale.places_lost for sale in ours), 199))
    return Section(tables, figures)


def _rounds(
    scene: Scene, locks: RedisServer, names: Sequence[str], effort: Effort
) -> dict[str, list[Sale]]:
    with ExitStack() as stack:
        if scene.has_rabbitmq:
            broker_url = stack.enter_context(RabbitmqServer()).url
        else:
            broker_url = stack.enter_context(RedisServer()).url()
        os.environ[hot.BROKER] = stack.enter_context(at_a_distance(broker_url, scene.round_trip))
        os.environ[hot.STORE] = stack.enter_context(at_a_distance(locks.url(), scene.round_trip))
        os.environ[hot.RESULTS] = os.environ[hot.BROKER] if scene.stores_results else ""
        notes = stack.enter_context(locks.client())
        app = hot.new_app(broker_url)
        app.conf.singleton_store_url = locks.url()  # where its calls are reserved
        fleet = stack.enter_context(Fleet(app, "hot"))
        for number in range(WORKERS):
            fleet.start_worker(f"worker{number}", SLOTS, hot.QUEUE, loglevel="INFO")
        fleet.wait_until_ready()
        sales = defaultdict(list)
        count = effort.orders // 4 if scene.body else effort.orders
        for name in in_turn(f"hot, {scene.title}", names, min(effort.rounds, 5)):
            is_warm = bool(sales[name])
            task = app.tasks[scene.tasks[name]]
            sales[name].append(_sale(task, notes, count if is_warm else 100, scene))
            log(f"  {name}: {sales[name][-1].rate:.0f} a second")
    return {name: found[1:] for name, found in sales.items()}


def _sale(task: Any, notes: redis.Redis, count: int, scene: Scene) -> Sale:
    """Sell a new product, so that no worker expects its lock to be held."""
    control, sku = task.app.control, str(uuid4())
    notes.delete(hot.ORDERED, hot.WAITED)
    if not scene.is_live:  # or the publisher would set the pace
        control.cancel_consumer(hot.QUEUE, reply=True, limit=WORKERS, timeout=LONGEST)
        time.sleep(1.2)  # a worker's last BRPOP lasts a second, and would get the first call
    with task.app.producer_or_acquire() as producer:
        for number in range(count):
            task.apply_async((sku, number, scene.body), producer=producer)
    if not scene.is_live:
        control.add_consumer(hot.QUEUE)
    give_up_at = time.monotonic() + LONGEST
    others = 0
    while (ordered := notes.llen(hot.ORDERED)) < count or notes.llen(hot.WAITED) < others:
        if time.monotonic() > give_up_at:
            raise RuntimeError(f"{task.name}: the sale has not ended in {LONGEST:g} s")
        if scene.is_live and ordered < count:
            task.app.tasks["unrelated"].delay(time.monotonic())
            others += 1
        time.sleep(0.05)
    waits = [1000 * float(seconds) for seconds in notes.lrange(hot.WAITED, 0, -1)]
    runs = sorted(tuple(map(float, run.split())) for run in notes.lrange(hot.ORDERED, 0, -1))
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
        others_wait=statistics.median(waits or [0.0]),
    )


COLUMNS = (
    "orders a second",
    "x the best lock in the body",
    f"calls that overtake one of the first {TICKETS}",
    "most places that a call lost",
    "wait of an unrelated task, ms",
)


def _best_in_body(sales: Mapping[str, Sequence[Sale]]) -> Sequence[Sale]:
    in_body = (found for name, found in sales.items() if name != "ours")
    return max(in_body, key=lambda found: statistics.median(sale.rate for sale in found))


def _to_best(name: str, sales: Mapping[str, Sequence[Sale]], field: str) -> Spread:
    own = [getattr(sale, field) for sale in sales[name]]
    return ratios(own, [getattr(sale, field) for sale in _best_in_body(sales)])


def _row(name: str, sales: Mapping[str, Sequence[Sale]]) -> list[Spread | float | None]:
    rates, overtakers, places_lost, waits = zip(*sales[name], strict=True)
    return [
        spread(rates),
        _to_best(name, sales, "rate"),
        spread(overtakers),
        max(places_lost),
        spread(waits) if any(waits) else None,
    ]


def _figure(scene: Scene, sales: Mapping[str, Sequence[Sale]]) -> Figure:
    if scene.must is None:
        what = f"hot lock: wait of an unrelated task, {COLUMNS[1]}"
        return Figure(what, _to_best("ours", sales, "others_wait"), 0.05)
    what = f"hot lock, {scene.title}: rate, {COLUMNS[1]}"
    return Figure(what, _to_best("ours", sales, "rate"), scene.must, is_least=True)
