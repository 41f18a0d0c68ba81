"""The lock key of one call, from small to large, beside hashing as many bytes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from functools import partial
from hashlib import blake2b
from typing import Any

from . import contenders
from .clocks import seconds
from .effort import Effort, in_turn
from .report import Section, Spread, Table, spread

ARGUMENTS: Mapping[str, object] = {
    "small, µs": "anvil",
    "100 elements, µs": list(range(100)),
    "1 MB of text, µs": "x" * 1_000_000,
}
HASH = "blake2b of the same number of bytes"


def measure(effort: Effort) -> Section:
    """All contenders side by side."""
    found, absent = contenders.load_all(contenders.AT_PUBLISH)
    makers: dict[str, Callable[[Any], object]] = {HASH: _hash}
    makers |= {contenders.NAMES[name]: contender.key for name, contender in found.items()}
    times = defaultdict(list)
    cells = [(name, size) for name in makers for size in ARGUMENTS]
    for name, size in in_turn("keys", cells, effort.rounds):
        call = (1, ARGUMENTS[size])
        repeat = 3 if len(str(call)) > 10_000 else effort.pairs
        times[name, size].append(seconds(partial(makers[name], call), repeat) / repeat * 1e6)
    rows: dict[str, list[Spread]] = {
        name: [spread(times[name, size][1:]) for size in ARGUMENTS] for name in makers
    }
    return Section(
        [Table("Computing the lock key of a call", list(ARGUMENTS), rows, absent=absent)], []
    )


def _hash(call: Any) -> str:
    return blake2b(repr(call).encode()).hexdigest()
