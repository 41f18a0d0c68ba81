"""Reports the results: as a table, as charts and as JSON."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path

from rich import box
from rich.console import Console, Group
from rich.table import Table

from timeline import Panel, draw

from .sale import WAYS, Outcome
from .scores import Score, scores_of, verdict


def write_table(console: Console, path: Path, outcomes: Sequence[Outcome]) -> None:
    """Print the table, with wrong results in red, and the verdict. Save both to a file."""
    scores, tickets = scores_of(outcomes), outcomes[0].offer.tickets
    report = Group(_table(scores, tickets), *verdict(scores, tickets))
    console.print(report)
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("w", encoding="utf-8") as file:
        Console(file=file, width=80).print(report)


def _table(scores: dict[str, Score], tickets: int) -> Table:
    caption = "The last column is from round 1, the others from round 2, with failures.\n"
    table = Table(box=box.SIMPLE_HEAD, collapse_padding=True, caption=caption)
    table.add_column("", no_wrap=True)
    headings = ("Tickets\nsold", "Overlapping\npurchases", "Longest\nstall")
    for heading in (*headings, "Unrelated\ntask waited", "Purchases\nper second"):
        table.add_column(heading, justify="right")
    for score in scores.values():
        table.add_row(
            score.label,
            _alarm(f"{score.sold} of {tickets}", score.sold == tickets),
            _alarm(str(score.overlaps), not score.overlaps),
            f"{score.stall} s",
            f"{score.waited} s",
            str(score.speed),
        )
    return table


def draw_pictures(chart: Path, timeline: Path, outcomes: Sequence[Outcome]) -> None:
    """Draw a bar chart of both rounds, and a timeline of the purchases in round 2."""
    from .chart import draw_chart  # matplotlib is slow to import, so not before the sale

    rough = [outcome for outcome in outcomes if outcome.offer.has_accidents]
    offer = rough[0].offer
    draw_chart(chart, scores_of(outcomes), offer)
    panels = [
        Panel(
            title=outcome.label,
            verdict=(
                f"sold {outcome.sold} of {offer.tickets} tickets, "
                f"{outcome.overlaps} overlapping purchases"
            ),
            is_good=_is_right(outcome),
            bodies=outcome.bodies,
            begin=outcome.begin,
            errands=outcome.errands,
        )
        for outcome in rough
    ]
    title = f"When each purchase ran: {offer.buyers} buyers, one killed process, one slow purchase"
    draw(timeline, title, panels, max(outcome.seconds for outcome in rough))


def json_line(outcomes: Sequence[Outcome]) -> str:
    """All figures in one line, for scripts."""
    return json.dumps({"runs": [outcome.as_json() for outcome in outcomes]})


def faults(outcomes: Sequence[Outcome]) -> list[str]:
    """Describe each round in which SingletonTask failed. The others do not set the exit code."""
    return [
        f"{outcome.name} sold {outcome.sold} of {outcome.offer.tickets} tickets, "
        f"with {outcome.overlaps} overlapping purchases"
        for outcome in outcomes
        if outcome.name == WAYS["singleton"][0] and not _is_right(outcome)
    ]


def _is_right(outcome: Outcome) -> bool:
    offer = outcome.offer
    return outcome.sold == min(offer.tickets, offer.buyers) and not outcome.overlaps


def _alarm(text: str, is_good: bool) -> str:
    return f"[green]{text}[/]" if is_good else f"[bold red]{text}[/]"
