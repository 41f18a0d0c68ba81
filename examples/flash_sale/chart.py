"""The bar chart of tickets sold. Hatching and labels keep it readable in greyscale."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from .sale import Outcome

INK, GREY, SOLD, OVERSOLD = "#1c2630", "#4d5964", "#34506b", "#b3202f"
BAR_HEIGHT = 0.6


def draw_chart(path: Path, outcomes: Sequence[Outcome]) -> None:
    """Write a PNG with one bar for each outcome. All outcomes are of the same offer."""
    offer = outcomes[0].offer
    height = 1.65 + 0.72 * len(outcomes)  # inches, of which the titles take the first 1.5
    figure = Figure(figsize=(9.6, height), dpi=150)
    figure.text(0.025, 1 - 0.45 / height, _finding(outcomes), size=17, weight="bold", color=INK)
    conditions = (
        f"{offer.buyers} buyers at once. One worker process is killed, "
        f"and one purchase is slow ({offer.slow:g} s)."
    )
    figure.text(0.025, 1 - 0.8 / height, conditions, size=12, color=GREY)

    axis = figure.add_axes((0.25, 0.15 / height, 0.73, 1 - 1.65 / height))
    axis.set_axis_off()
    axis.set_xlim(0, 1.55 * max(offer.tickets, *(outcome.sold for outcome in outcomes)))
    axis.set_ylim(len(outcomes) - 0.5, -0.5)
    for row, outcome in enumerate(outcomes):
        _draw_bar(axis, row, outcome)
    axis.axvline(offer.tickets, color=INK, lw=2, ls="--")
    _write(axis, f"{offer.tickets} tickets available", (offer.tickets, -0.5), (0, 11), ha="center")
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(path)


def _finding(outcomes: Sequence[Outcome]) -> str:
    """The title, which claims only what this run has shown."""
    tickets = outcomes[0].offer.tickets
    not_oversold = [outcome.label for outcome in outcomes if outcome.sold <= tickets]
    if len(outcomes) > 1 and len(not_oversold) == 1:
        return f"Only {not_oversold[0]} did not oversell"
    return f"Tickets sold, with {tickets} available"


def _draw_bar(axis: Axes, row: int, outcome: Outcome) -> None:
    tickets, sold = outcome.offer.tickets, outcome.sold
    axis.barh(row, min(sold, tickets), BAR_HEIGHT, color=SOLD, edgecolor=SOLD)
    if sold > tickets:
        hatched = {"color": "white", "edgecolor": OVERSOLD, "hatch": "///"}
        axis.barh(row, sold - tickets, BAR_HEIGHT, left=tickets, **hatched)
        verdict, colour, weight = f"{sold} sold: {sold - tickets} too many", OVERSOLD, "normal"
    else:
        verdict, colour, weight = f"{sold} sold: none too many", INK, "bold"
    _write(axis, outcome.label, (0, row), (-10, 0), ha="right", weight=weight)
    _write(axis, verdict, (max(sold, tickets), row), (10, 0), color=colour, weight=weight)


def _write(
    axis: Axes, text: str, at: tuple[float, float], offset: tuple[int, int], **style: str
) -> None:
    """Write ``text`` beside a point of the chart; ``offset`` is in typographic points."""
    style = {"color": INK, "va": "center", **style}
    axis.annotate(text, at, offset, textcoords="offset points", size=13.5, **style)
