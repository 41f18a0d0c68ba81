"""A hot lock, as in a flash sale: how many orders pass in a second, and in which order.

Two workers with two processes each, which log at INFO and acknowledge late.
"""

from __future__ import annotations

import statistics
from collections import defaultdict
from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from typing import NamedTuple
from uuid import uuid4

from redis_server import RedisServer
from support.started.rabbitmq_server import RabbitmqServerNotFound

from .contenders import NAMES
from .effort import Effort, in_turn, log
from .orders import Order, Shop, open_shop
from .report import Figure, Section, Spread, Table, ratios, spread

SLOTS = 2
#: How many calls at the head of a burst get a ticket.
TICKETS = 10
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
    sales = defaultdict(list)
    count = effort.orders // 4 if scene.body else effort.orders
    with open_shop(
        locks, SLOTS, scene.round_trip, scene.has_rabbitmq, scene.stores_results
    ) as shop:
        for name in in_turn(f"hot, {scene.title}", names, min(effort.rounds, 5)):
            is_warm = bool(sales[name])
            sales[name].append(_sale(shop, scene.tasks[name], count if is_warm else 100, scene))
            log(f"  {name}: {sales[name][-1].rate:.0f} a second")
    return {name: found[1:] for name, found in sales.items()}


def _sale(shop: Shop, task_name: str, count: int, scene: Scene) -> Sale:
    """Sell a new product, so that no worker expects its lock to be held."""
    sku = str(uuid4())
    orders = [Order(sku, number, scene.body) for number in range(count)]
    runs, others_wait = shop.run(task_name, orders, scene.is_live, 0.0 if scene.is_live else None)
    numbers = [run.number for run in runs]
    return Sale(
        rate=(count - 1) / (runs[-1].began - runs[0].began),
        overtakers=max(
            sum(other > first for other in numbers[: numbers.index(first)])
            for first in range(TICKETS)
        ),
        places_lost=max(place - number for place, number in enumerate(numbers)),
        others_wait=others_wait,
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
