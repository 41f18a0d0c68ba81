"""The bar chart of correctness and speed. Hatching and labels keep it readable in greyscale."""

from __future__ import annotations

from pathlib import Path
from textwrap import wrap

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from .offer import Offer
from .scores import Score, headline, verdict

INK, GREY, SOLD, OVERSOLD = "#1c2630", "#4d5964", "#34506b", "#b3202f"
BAR_HEIGHT = 0.6
#: The narrow panels: a field of :class:`Score`, its unit, and its heading.
PANELS = (
    ("speed", "", "Purchases per second,\nwithout failures"),
    ("stall", " s", "Longest stall,\nwith failures"),
    ("waited", " s", "Unrelated task waited,\nwith failures"),
)


def draw_chart(path: Path, scores: dict[str, Score], offer: Offer) -> None:
    """Write a PNG with a row for each approach. ``offer`` is that of the round with failures."""
    rows = list(scores.values())
    lines = [line for sentence in verdict(scores, offer.tickets) for line in wrap(sentence, 135)]
    top, bottom = 1.65, 0.3 + 0.26 * len(lines)  # inches for the text above and below the bars
    height = top + 0.6 * len(rows) + bottom
    figure = Figure(figsize=(12, height), dpi=120)
    title = headline(scores, offer.tickets)
    figure.text(0.02, 1 - 0.45 / height, title, size=17, weight="bold", color=INK)
    conditions = (
        f"With failures, {offer.buyers} buyers want {offer.tickets} tickets, one worker process "
        f"is killed, and one purchase is slow ({offer.slow:g} s)."
    )
    figure.text(0.02, 1 - 0.8 / height, conditions, size=12, color=GREY)
    figure.text(0.02, 0.15 / height, "\n".join(lines), size=11.5, color=INK, linespacing=1.6)

    grid = {"left": 0.16, "right": 0.98, "top": 1 - top / height, "bottom": bottom / height}
    sales, *axes = figure.subplots(1, 4, sharey=True, width_ratios=(2, 1, 1, 1), gridspec_kw=grid)
    sales.set_ylim(len(rows) - 0.5, -0.5)
    most_sold = max(offer.tickets, *(score.sold for score in rows))
    _dress(sales, "Tickets sold,\nwith failures", 2 * most_sold)
    sales.axvline(offer.tickets, color=INK, lw=2, ls="--")
    for row, score in enumerate(rows):
        _draw_sold(sales, row, score, offer.tickets)
    for axis, (field, unit, heading) in zip(axes, PANELS, strict=True):
        values = [getattr(score, field) for score in rows]
        _dress(axis, heading, 1.5 * max(1, *values))
        axis.barh(range(len(rows)), values, BAR_HEIGHT, color=SOLD)
        for row, value in enumerate(values):
            _write(axis, f"{value}{unit}", (value, row), 6)
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(path)


def _dress(axis: Axes, heading: str, width: float) -> None:
    axis.set_axis_off()
    axis.set_xlim(0, width)
    axis.set_title(heading, loc="left", size=11.5, color=INK)


def _draw_sold(axis: Axes, row: int, score: Score, tickets: int) -> None:
    sold = score.sold
    axis.barh(row, min(sold, tickets), BAR_HEIGHT, color=SOLD, edgecolor=SOLD)
    if sold > tickets:
        hatched = {"color": "white", "edgecolor": OVERSOLD, "hatch": "///"}
        axis.barh(row, sold - tickets, BAR_HEIGHT, left=tickets, **hatched)
        text, colour, weight = f"{sold} ({sold - tickets} too many)", OVERSOLD, "normal"
    else:
        text, colour, weight = str(sold), INK, "bold"
    _write(axis, score.label, (0, row), -10, ha="right", weight=weight)
    _write(axis, text, (max(sold, tickets), row), 6, color=colour, weight=weight)


def _write(axis: Axes, text: str, at: tuple[float, float], offset: int, **style: str) -> None:
    """Write ``text`` beside a point of the chart; ``offset`` is in typographic points."""
    style = {"color": INK, "va": "center", **style}
    axis.annotate(text, at, (offset, 0), textcoords="offset points", size=12.5, **style)
