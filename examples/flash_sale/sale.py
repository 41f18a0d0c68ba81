"""Runs a sale: sends a task for each buyer, and waits until all have been served."""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from fleet import Fleet
from timeline import Body, Errand, longest_standstill, overlaps, read_bodies

from . import tasks
from .offer import Offer
from .progress import Display

#: Value of ``--only``, which is also the queue → the approach's name in JSON, and its task.
WAYS = {
    "plain": ("plain Task", tasks.buy_plain),
    "tutorial": ("tutorial lock", tasks.buy_with_spin_lock),
    "redis-py": ("redis-py Lock", tasks.buy_with_redis_py_lock),
    "singleton": ("SingletonTask", tasks.buy),
}
#: What tables and charts call an approach, if that is not its name in JSON.
LABELS = {"plain": "No lock", "tutorial": "Redis SETNX lock"}

#: Seconds between two polls, and seconds without progress after which the sale is aborted.
LOOK_EVERY = 0.1
STALLED_AFTER = 60.0


class SaleStalledError(RuntimeError):
    """Nobody was served for :data:`STALLED_AFTER` seconds."""


@dataclass(frozen=True)
class Outcome:
    """The results of one approach so far.

    Attributes:
        way: The way, as the option calls it.
        offer: What is on sale.
        begin: When the first buyer was published.
        sold: How many buyers got a ticket.
        bodies: Every run of the body.
        errands: The unrelated task, once it has run.
    """

    way: str
    offer: Offer
    begin: float
    sold: int
    bodies: Sequence[Body]
    errands: Sequence[Errand]

    @property
    def name(self) -> str:
        """The approach's name in JSON."""
        return WAYS[self.way][0]

    @property
    def label(self) -> str:
        """The approach's name in tables and charts."""
        return LABELS.get(self.way, self.name)

    @property
    def served(self) -> int:
        """How many bodies ran to their end, with a ticket or with "sold out"."""
        return sum(not body.was_killed for body in self.bodies)

    @property
    def is_over(self) -> bool:
        """Whether everything that was published has run."""
        return self.served >= self.offer.buyers and len(self.errands) >= self.offer.has_accidents

    @property
    def overlaps(self) -> int:
        """How many bodies started before an earlier one had ended."""
        return overlaps(self.bodies)

    @property
    def standstill(self) -> float:
        """The longest time in which no buyer was served although some waited, in seconds."""
        return longest_standstill(self.bodies)

    @property
    def unrelated_waited(self) -> float:
        """How long the unrelated task waited for a slot, in seconds."""
        return sum(errand.waited for errand in self.errands)

    @property
    def seconds(self) -> float:
        """From the first publish to the end of the last body."""
        return max(body.end for body in self.bodies) - self.begin

    @property
    def per_second(self) -> float:
        """How many buyers were served per second."""
        return self.served / self.seconds

    def as_json(self) -> dict[str, Any]:
        """The figures, for scripts."""
        return {
            "name": self.name,
            "has_accidents": self.offer.has_accidents,
            "served": self.served,
            "killed": len(self.bodies) - self.served,
            "sold": self.sold,
            "overlaps": self.overlaps,
            "standstill": round(self.standstill, 3),
            "unrelated_waited": round(self.unrelated_waited, 3),
            "seconds": round(self.seconds, 3),
            "per_second": round(self.per_second, 1),
        }


def hold_sale(ways: Sequence[str], offer: Offer, fleet: Fleet, display: Display) -> list[Outcome]:
    """Sell in all these ways at the same time, and return when the last buyer has been served.

    Raises:
        SaleStalledError: Nobody is served any more.
        FleetError: A worker died.
    """
    for way in ways:
        tasks.client().set(tasks.key("stock", _item(way, offer)), offer.tickets)
    begin = last_news = time.monotonic()
    _publish(ways, offer, fleet)
    outcomes: list[Outcome] = []
    while not outcomes or not all(outcome.is_over for outcome in outcomes):
        fleet.check()
        before, outcomes = outcomes, [_read_outcome(way, offer, begin) for way in ways]
        display.show(outcomes)
        if outcomes != before:
            last_news = time.monotonic()
        elif time.monotonic() - last_news > STALLED_AFTER:
            raise SaleStalledError(f"No buyer has been served for {STALLED_AFTER:g} seconds")
        time.sleep(LOOK_EVERY)
    return outcomes


def _publish(ways: Sequence[str], offer: Offer, fleet: Fleet) -> None:
    for buyer in range(offer.buyers):
        fleet.check()
        for way in ways:
            kwargs = {"item": _item(way, offer), "buyer": buyer, "offer": offer}
            WAYS[way][1].apply_async(kwargs=kwargs, queue=way)
    if offer.has_accidents:
        for way in ways:
            kwargs = {"item": _item(way, offer), "published": time.monotonic()}
            tasks.send_newsletter.apply_async(kwargs=kwargs, queue=way)


def _read_outcome(way: str, offer: Offer, begin: float) -> Outcome:
    client, item = tasks.client(), _item(way, offer)
    return Outcome(
        way=way,
        offer=offer,
        begin=begin,
        sold=int(client.llen(tasks.key("sales", item))),
        bodies=read_bodies(client, tasks.key("bodies", item)),
        errands=[Errand(*json.loads(e)) for e in client.lrange(tasks.key("errands", item), 0, -1)],
    )


def _item(way: str, offer: Offer) -> str:
    return f"{way}, {'accidents' if offer.has_accidents else 'calm'}"
