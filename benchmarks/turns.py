"""Rounds that are made of short turns, so that a slow second hits all contenders alike."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from statistics import fmean
from typing import NamedTuple, TypeVar

from .effort import log

Turn = TypeVar("Turn", bound=NamedTuple)

#: How often a contender does its work in one turn, at least.
SHORT = 25


def in_short_turns(
    what: str, names: Iterable[str], rounds: int, times: int, action: Callable[[str, int], Turn]
) -> dict[str, list[Turn]]:
    """By contender, the mean of its turns in each round. One round more comes first, to warm up.

    Args:
        what: What is measured.
        names: The contenders. They have their turns in an order that changes each time.
        rounds: How many rounds count.
        times: How often each contender does its work in a round.
        action: Lets a contender do its work so many times, and returns what one time cost.
    """
    means: dict[str, list[Turn]] = {name: [] for name in names}
    chance, count = random.Random(0), max(1, times // SHORT)
    for number in range(rounds + 1):
        log(f"{what}: " + (f"round {number} of {rounds}" if number else "warming up"))
        turns: dict[str, list[Turn]] = {name: [] for name in means}
        for _ in range(count):
            for name in chance.sample(list(means), len(means)):
                turns[name].append(action(name, times // count))
        for name, measured in turns.items():
            means[name].append(measured[0]._make(map(fmean, zip(*measured, strict=True))))
    return {name: values[1:] for name, values in means.items()}
