"""A lock for each customer, one of whom is much bigger than the others.

The big customer's orders run one after the other, so they decide when all is done. Meanwhile the
other orders, and tasks without a lock, compete with them for two workers with four processes each.
"""

from __future__ import annotations

import random
import statistics
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from importlib.util import find_spec
from typing import NamedTuple
from uuid import uuid4

from redis_server import RedisServer

from .contenders import NAMES
from .effort import Effort, in_turn, log
from .orders import Order, Shop, open_shop
from .report import Figure, Section, Spread, Table, ratios, spread

SLOTS = 4
#: Seconds from the workers to each server and back.
ROUND_TRIP = 0.001
#: Seconds that an order takes: at least, and at most.
BODY = 0.02, 0.05
PEER = "python_redis_lock"
#: The number of the big customer.
BIG = 0


def one_big_among_fifty(count: int, chance: random.Random) -> list[int]:
    """The customer of each order. The nth customer has 1/n as many orders as the first."""
    return chance.choices(range(50), [1 / n for n in range(1, 51)], k=count)


def burst_first(count: int, chance: random.Random) -> list[int]:
    """The same, if the first quarter are the big customer's, and the rest those of 1,000 others."""
    return [BIG] * (count // 4) + chance.choices(range(1, 1001), k=count - count // 4)


class Scene(NamedTuple):
    """Who orders, and who else waits.

    Attributes:
        title: Its heading.
        customers: Returns the customer of each of so many orders.
        unrelated: Seconds that a task without a lock takes, which is sent every 50 ms. If there is
            none, the scene times the wait of the small customers' orders.
        least_rate: The least that our rate should be, as a multiple of the peer's.
        longest_wait: The most that this wait should be, likewise.
    """

    title: str
    customers: Callable[[int, random.Random], list[int]]
    unrelated: float | None
    least_rate: float
    longest_wait: float

    @property
    def wait(self) -> str:
        """Whose wait is timed."""
        return "wait of an unrelated task" if self.unrelated else "wait of a small customer"


SCENES = (
    Scene("among 49 others and unrelated tasks", one_big_among_fifty, 0.02, 0.97, 1.0),
    Scene("whose burst comes before small customers", burst_first, None, 1.3, 1 / 3),
)


class Outcome(NamedTuple):
    """Orders a second, from the first body to the last; and the median wait in ms."""

    rate: float
    wait: float


def measure(locks: RedisServer, effort: Effort) -> Section:
    """Beside python-redis-lock in the body, in one scene after the other."""
    if not find_spec("redis_lock"):
        absent = {NAMES[PEER]: "It is not installed."}
        return Section([Table("A big customer", (), {}, absent=absent)], [])
    tables, figures = [], []
    with open_shop(locks, SLOTS, ROUND_TRIP) as shop:
        for scene in SCENES:
            found = _rounds(shop, scene, effort)
            of_peer = f"x {NAMES[PEER]}"
            columns = "orders a second", "x the lock in the body", f"{scene.wait}, ms"
            rows = {NAMES[name]: _row(name, found) for name in found}
            tables.append(Table(f"A big customer {scene.title}", columns, rows))
            what = f"a big customer {scene.title}"
            rate, wait = _to_peer("ours", found, "rate"), _to_peer("ours", found, "wait")
            figures.append(Figure(f"{what}: rate, {of_peer}", rate, scene.least_rate, True))
            figures.append(Figure(f"the same: {scene.wait}, {of_peer}", wait, scene.longest_wait))
    return Section(tables, figures)


def _rounds(shop: Shop, scene: Scene, effort: Effort) -> dict[str, list[Outcome]]:
    found = defaultdict(list)
    for name in in_turn(f"a big customer {scene.title}", ("ours", PEER), min(effort.rounds, 5)):
        is_warm = bool(found[name])
        found[name].append(_play(shop, scene, name, effort.of_customers if is_warm else 100))
        log(f"  {name}: {found[name][-1].rate:.0f} a second")
    return {name: outcomes[1:] for name, outcomes in found.items()}


def _play(shop: Shop, scene: Scene, name: str, count: int) -> Outcome:
    """The same orders each time, but with new locks, so that no worker expects one to be held."""
    chance, prefix = random.Random(1), uuid4().hex
    customers = scene.customers(count, chance)
    orders = [
        Order(f"{prefix}:{customer}", number, chance.uniform(*BODY))
        for number, customer in enumerate(customers)
    ]
    runs, wait = shop.run(name, orders, is_live=False, unrelated=scene.unrelated)
    began = runs[0].began
    if not scene.unrelated:
        small = (run for run in runs if customers[run.number] != BIG)
        wait = 1000 * statistics.median(run.began - began for run in small)
    return Outcome(count / (max(run.ended for run in runs) - began), wait)


def _to_peer(name: str, found: Mapping[str, Sequence[Outcome]], field: str) -> Spread:
    own, of_peer = ([getattr(each, field) for each in found[who]] for who in (name, PEER))
    return ratios(own, of_peer)


def _row(name: str, found: Mapping[str, Sequence[Outcome]]) -> list[Spread]:
    rates, waits = zip(*found[name], strict=True)
    return [spread(rates), _to_peer(name, found, "rate"), spread(waits)]
