"""Reports the results: as a table, as charts and as JSON."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path

from rich import box
from rich.console import Console
from rich.table import Table

from timeline import Panel, draw

from .sale import WAYS, Outcome


def write_table(console: Console, path: Path, outcomes: Sequence[Outcome]) -> None:
    """Print one row for each approach, with wrong results in red, and save the table to a file."""
    table = _table(outcomes)
    console.print(table)
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("w", encoding="utf-8") as file:
        Console(file=file, width=100).print(table)


def _table(outcomes: Sequence[Outcome]) -> Table:
    calm = {outcome.way: outcome for outcome in outcomes if not outcome.offer.has_accidents}
    rough = [outcome for outcome in outcomes if outcome.offer.has_accidents]
    tickets = rough[0].offer.tickets
    caption = "The first four columns are from round 2, with failures."
    table = Table(box=box.SIMPLE_HEAD, collapse_padding=True, caption=caption)
    table.add_column("", no_wrap=True)
    headings = ("Tickets\nsold", "Overlapping\npurchases", "Longest\nstall")
    for heading in (*headings, "Unrelated\ntask waited", "Round 1\ntook"):
        table.add_column(heading, justify="right")
    for outcome in rough:
        table.add_row(
            outcome.label,
            _alarm(f"{outcome.sold} of {tickets}", outcome.sold == tickets),
            _alarm(str(outcome.overlaps), not outcome.overlaps),
            f"{outcome.standstill:.1f} s",
            f"{outcome.unrelated_waited:.1f} s",
            f"{calm[outcome.way].seconds:.1f} s",
        )
    return table


def draw_pictures(chart: Path, timeline: Path, outcomes: Sequence[Outcome]) -> None:
    """Draw the round with failures: a bar chart of tickets sold, and a timeline of purchases."""
    from .chart import draw_chart  # matplotlib is slow to import, so not before the sale

    rough = [outcome for outcome in outcomes if outcome.offer.has_accidents]
    draw_chart(chart, rough)
    offer = rough[0].offer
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
    """Describe each round in which SingletonTask failed. The others are expected to fail."""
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
