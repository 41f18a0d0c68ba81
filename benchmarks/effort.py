"""How much a run of the benchmarks does, and how it logs its progress."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from typing import NamedTuple, TypeVar

T = TypeVar("T")


class Effort(NamedTuple):
    """How much is measured.

    Attributes:
        rounds: How often each contender has its turn.
        orders: Empty orders that pass through a hot lock per turn.
        of_customers: Orders of all customers per turn, where each customer has a lock.
        runs: Task runs per turn.
        pairs: Times that a lock is taken and released per turn.
        duplicates: Publishes of a duplicate per turn.
        processes: How many wait in line.
        leases: How many are renewed.
        waiters: Runs that wait in one worker.
        fleet: Simulated processes that wait.
        fleets: How many kinds of fleets are simulated; ``None`` for all.
    """

    rounds: int = 15
    orders: int = 2000
    of_customers: int = 600
    runs: int = 200
    pairs: int = 300
    duplicates: int = 200
    processes: int = 50
    leases: int = 1000
    waiters: int = 2000
    fleet: int = 5000
    fleets: int | None = None


QUICK = Effort(
    rounds=3,
    orders=500,
    of_customers=200,
    runs=50,
    pairs=100,
    duplicates=50,
    processes=10,
    waiters=200,
    fleet=250,
    fleets=2,
)


def in_turn(what: str, contenders: Sequence[T], rounds: int) -> Iterator[T]:
    """Each contender once per round, in turn; another one begins each round.

    One round more comes first, to warm up: leave its figures out.
    """
    for number in range(rounds + 1):
        log(f"{what}: " + (f"round {number} of {rounds}" if number else "warming up"))
        first = number % len(contenders)
        yield from (*contenders[first:], *contenders[:first])


def log(progress: str) -> None:
    """Say on stderr where the run is."""
    print(progress, file=sys.stderr, flush=True)
