"""A duplicate that is not even published: what it costs its caller.

The first call waits in a queue from which nobody takes it.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import redis

from . import contenders
from .clocks import reads, seconds
from .effort import Effort
from .report import Figure, Section, Table, ratios, spread
from .runs import NOWHERE, SKU, Servers
from .turns import in_short_turns

CALL = (0, SKU)


class Turn(NamedTuple):
    """What one duplicate cost: µs by the wall, and round trips to the lock server."""

    wall: float
    round_trips: float


def measure(servers: Servers, effort: Effort) -> Section:
    """All contenders side by side."""
    found, absent = contenders.load_all(contenders.AT_PUBLISH)
    servers.broker.delete(NOWHERE)
    servers.locks.flushdb()
    for contender in found.values():
        _publish(contender)

    def action(name: str, times: int) -> Turn:
        return _turn(found[name], servers.locks, times)

    measured = in_short_turns("publishing", found, effort.rounds, effort.duplicates, action)
    if (length := servers.broker.llen(NOWHERE)) != len(found):
        raise RuntimeError(f"a duplicate was published; {length} messages are in the queue")
    ours = [turn.wall for turn in measured["ours"]]
    rivals = [turn.wall for turn in measured.get("celery_singleton", measured["ours"])]
    rows = {
        contenders.NAMES[name]: [
            ratios([turn.wall for turn in turns], rivals),
            spread(turn.wall for turn in turns),
            spread(turn.round_trips for turn in turns),
        ]
        for name, turns in measured.items()
    }
    columns = ("x celery-singleton", "µs", "round trips")
    figures = []
    if "celery_singleton" in measured:
        figures = [
            Figure(
                "dropping a duplicate when publishing, x celery-singleton",
                ratios(ours, rivals),
                0.8,
            )
        ]
    return Section(
        [Table("Dropping a duplicate when it is published", columns, rows, absent=absent)],
        figures,
    )


def _publish(contender: Any) -> None:
    contender.once_published.apply_async(CALL, queue=NOWHERE)


def _turn(contender: Any, locks: redis.Redis, times: int) -> Turn:
    asked = reads(locks)
    wall = seconds(lambda: _publish(contender), times)
    return Turn(wall / times * 1e6, (reads(locks) - asked - 1) / times)
