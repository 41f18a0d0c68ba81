"""The figures of each approach, and how SingletonTask compares with redis-py's Lock."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from .sale import Outcome


class Score(NamedTuple):
    """One approach's figures, rounded as they are shown. ``speed`` is from round 1."""

    label: str
    sold: int
    overlaps: int
    stall: float
    waited: float
    speed: int


def scores_of(outcomes: Sequence[Outcome]) -> dict[str, Score]:
    """Combine both rounds of each approach."""
    calm = {outcome.way: outcome for outcome in outcomes if not outcome.offer.has_accidents}
    return {
        outcome.way: Score(
            label=outcome.label,
            sold=outcome.sold,
            overlaps=outcome.overlaps,
            stall=round(outcome.standstill, 1),
            waited=round(outcome.unrelated_waited, 1),
            speed=round(calm[outcome.way].per_second),
        )
        for outcome in outcomes
        if outcome.offer.has_accidents
    }


def verdict(scores: dict[str, Score], tickets: int) -> list[str]:
    """Say where SingletonTask did better than redis-py's Lock, as well, and worse, if both ran."""
    ours, theirs = scores.get("singleton"), scores.get("redis-py")
    if not ours or not theirs:
        return []
    # Each figure in words, and a lead that is positive if SingletonTask did better.
    leads = {
        f"tickets sold ({ours.sold} vs {theirs.sold})": (
            abs(theirs.sold - tickets) - abs(ours.sold - tickets)
        ),
        f"overlaps ({ours.overlaps} vs {theirs.overlaps})": theirs.overlaps - ours.overlaps,
        f"speed ({ours.speed} vs {theirs.speed} purchases per second)": ours.speed - theirs.speed,
        f"the longest stall ({ours.stall} s vs {theirs.stall} s)": theirs.stall - ours.stall,
        f"the unrelated task's wait ({ours.waited} s vs {theirs.waited} s)": (
            theirs.waited - ours.waited
        ),
    }
    groups = {
        "better than": [figure for figure, lead in leads.items() if lead > 0],
        "as well as": [figure for figure, lead in leads.items() if lead == 0],
        "worse than": [figure for figure, lead in leads.items() if lead < 0],
    }
    return [
        f"{ours.label} did {how} {theirs.label} on {' and '.join(figures)}."
        for how, figures in groups.items()
        if figures
    ]


def headline(scores: dict[str, Score], tickets: int) -> str:
    """The chart's title, which claims only what this run has shown."""
    ours = scores.get("singleton")
    if not ours or ours.sold != tickets or ours.overlaps:
        return f"Tickets sold, with {tickets} available"
    return (
        f"{ours.label} sold exactly {tickets} tickets despite a crash, "
        f"and stalled for {ours.stall} s at most"
    )
