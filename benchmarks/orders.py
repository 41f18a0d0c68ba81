"""Two workers that run orders under a lock, with a network between them and their servers.

They log at INFO and acknowledge late. :mod:`.hot` and :mod:`.customers` send the orders.
"""

from __future__ import annotations

import os
import statistics
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from typing import Any, NamedTuple

import redis

from fleet import Fleet
from redis_server import RedisServer
from support.started.rabbitmq_server import RabbitmqServer

from .contenders import hot
from .network import at_a_distance

WORKERS = 2
#: Seconds until all orders that were sent together have run.
LONGEST = 300.0


class Order(NamedTuple):
    """The arguments of one call: its lock, its place among the calls, and the time of its body."""

    sku: str
    number: int
    seconds: float


class Run(NamedTuple):
    """When the body of the order with this number began and ended."""

    began: float
    ended: float
    number: int


class Shop(NamedTuple):
    """The callers' app, and the Redis in which the bodies note what they have done."""

    app: Any
    notes: redis.Redis

    def run(
        self, name: str, orders: Sequence[Order], is_live: bool, unrelated: float | None
    ) -> tuple[list[Run], float]:
        """Send orders to the task of that name, and check that each runs once and alone.

        Args:
            name: The task of a contender.
            orders: Their numbers count from 0.
            is_live: Whether the workers run while the orders are published.
            unrelated: Seconds that a task without a lock takes, which is sent every 50 ms.

        Returns:
            The runs in order, and the median ms that an unrelated task has waited; else 0.
        """
        notes = self.notes
        notes.delete(hot.ORDERED, hot.WAITED)
        self._publish(name, orders, is_live)
        give_up_at = time.monotonic() + LONGEST
        others = 0
        while (ordered := notes.llen(hot.ORDERED)) < len(orders) or notes.llen(hot.WAITED) < others:
            if time.monotonic() > give_up_at:
                raise RuntimeError(f"{name}: the orders have not run in {LONGEST:g} s")
            if unrelated is not None and ordered < len(orders):
                self.app.tasks["unrelated"].delay(time.monotonic(), unrelated)
                others += 1
            time.sleep(0.05)
        noted = (run.split() for run in notes.lrange(hot.ORDERED, 0, -1))
        runs = sorted(
            Run(float(began), float(ended), int(number)) for began, ended, number in noted
        )
        _check(name, orders, runs)
        waits = [1000 * float(seconds) for seconds in notes.lrange(hot.WAITED, 0, -1)]
        return runs, statistics.median(waits or [0.0])

    def _publish(self, name: str, orders: Sequence[Order], is_live: bool) -> None:
        control = self.app.control
        if not is_live:  # or the publisher would set the pace
            control.cancel_consumer(hot.QUEUE, reply=True, limit=WORKERS, timeout=LONGEST)
            time.sleep(1.2)  # a worker's last BRPOP lasts a second, and would get the first call
        with self.app.producer_or_acquire() as producer:
            for order in orders:
                self.app.tasks[name].apply_async(tuple(order), producer=producer)
        if not is_live:
            control.add_consumer(hot.QUEUE)


def _check(name: str, orders: Sequence[Order], runs: Sequence[Run]) -> None:
    if sorted(run.number for run in runs) != list(range(len(orders))):
        raise RuntimeError(f"{name}: an order was lost, or ran twice")
    by_lock = defaultdict(list)
    for run in runs:
        by_lock[orders[run.number].sku].append(run)
    for its_runs in by_lock.values():
        if any(later.began < earlier.ended for earlier, later in pairwise(its_runs)):
            raise RuntimeError(f"{name}: two orders overlapped")


@contextmanager
def open_shop(
    locks: RedisServer,
    slots: int,
    round_trip: float,
    has_rabbitmq: bool = False,
    stores_results: bool = False,
) -> Iterator[Shop]:
    """Start a broker, and workers with so many processes. ``round_trip`` is in seconds."""
    with ExitStack() as stack:
        if has_rabbitmq:
            broker_url = stack.enter_context(RabbitmqServer()).url
        else:
            broker_url = stack.enter_context(RedisServer()).url()
        os.environ[hot.BROKER] = stack.enter_context(at_a_distance(broker_url, round_trip))
        os.environ[hot.STORE] = stack.enter_context(at_a_distance(locks.url(), round_trip))
        os.environ[hot.RESULTS] = os.environ[hot.BROKER] if stores_results else ""
        app = hot.new_app(broker_url)
        app.conf.singleton_store_url = locks.url()  # where its calls are reserved
        fleet = stack.enter_context(Fleet(app, "hot"))
        for number in range(WORKERS):
            fleet.start_worker(f"worker{number}", slots, hot.QUEUE, loglevel="INFO")
        fleet.wait_until_ready()
        yield Shop(app, stack.enter_context(locks.client()))
