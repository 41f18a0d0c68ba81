"""The figures of each approach, and how redis-py's Lock compares with SingletonTask."""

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
    """Say where redis-py's Lock did as well as SingletonTask, better, and worse, if both ran."""
    theirs, ours = scores.get("redis-py"), scores.get("singleton")
    if not theirs or not ours:
        return []
    # Each figure in words, and a lead that is positive if redis-py's Lock did better.
    leads = {
        f"tickets sold ({theirs.sold} vs {ours.sold})": (
            abs(ours.sold - tickets) - abs(theirs.sold - tickets)
        ),
        f"overlaps ({theirs.overlaps} vs {ours.overlaps})": ours.overlaps - theirs.overlaps,
        f"speed ({theirs.speed} vs {ours.speed} purchases per second)": theirs.speed - ours.speed,
        f"the longest stall ({theirs.stall} s vs {ours.stall} s)": ours.stall - theirs.stall,
        f"the unrelated task's wait ({theirs.waited} s vs {ours.waited} s)": (
            ours.waited - theirs.waited
        ),
    }
    groups = {
        "as well as": [figure for figure, lead in leads.items() if lead == 0],
        "better than": [figure for figure, lead in leads.items() if lead > 0],
        "worse than": [figure for figure, lead in leads.items() if lead < 0],
    }
    return [
        f"{theirs.label} did {how} {ours.label} on {' and '.join(figures)}."
        for how, figures in groups.items()
        if figures
    ]
