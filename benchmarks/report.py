"""Figures and tables, and how they read as Markdown."""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

#: What stands on a page between these two lines is written by :func:`write_into`.
BEGIN, END = "<!-- figures: begin -->", "<!-- figures: end -->"
#: How the titles of the tables begin that the page has. Each run's own output has the others too.
ON_PAGE = (
    "One hot lock: orders of 5 ms",
    "One hot lock: the same without results",
    "CPU time of an empty task",
    "What an operation costs Redis",
    "Memory in Redis",
    "Load on Redis from waiting processes",
)
#: What the package is called in the tables.
OURS = "celery-singleton-lock"


class Spread(NamedTuple):
    """Several measurements of one thing: the median and the quartiles around it."""

    median: float
    low: float
    high: float

    def __str__(self) -> str:
        if self.low == self.high:
            return number(self.median)
        return f"{number(self.median)} ({number(self.low)} to {number(self.high)})"


class Table(NamedTuple):
    """What one measurement came to.

    Attributes:
        title: What was measured.
        columns: The headings after the contender's.
        rows: By contender, one cell per column; ``None`` where there is nothing to measure.
        drawn: The column of the picture.
        absent: Why a contender is missing, by its name.
    """

    title: str
    columns: Sequence[str]
    rows: Mapping[str, Sequence[Spread | float | None]]
    drawn: int = 0
    absent: Mapping[str, str] = {}


class Figure(NamedTuple):
    """One line of the summary.

    Attributes:
        what: What it is.
        value: What it came to.
        must: What it must not exceed.
        is_least: Whether it must not fall below that instead.
    """

    what: str
    value: Spread | float
    must: float
    is_least: bool = False


class Section(NamedTuple):
    """The tables of one measurement, and what the summary says of it."""

    tables: Sequence[Table]
    figures: Sequence[Figure]


def spread(values: Iterable[float]) -> Spread:
    """The median and the quartiles of ``values``."""
    ordered = sorted(values)
    if len(ordered) < 2:
        return Spread(ordered[0], ordered[0], ordered[0])
    low, median, high = statistics.quantiles(ordered, n=4, method="inclusive")
    return Spread(median, low, high)


def ratios(ones: Sequence[float], others: Sequence[float]) -> Spread:
    """How many times ``others`` the ``ones`` are, round by round."""
    return spread(one / other for one, other in zip(ones, others, strict=True))


def number(value: float) -> str:
    """``value`` with three digits that count."""
    if value == round(value) or value >= 100:
        return f"{value:,.0f}"
    return f"{value:.1f}" if value >= 9.995 else f"{value:.2f}"


def markdown(sections: Sequence[Section], heading: str) -> str:
    """All of it, the summary first."""
    figures = [figure for section in sections for figure in section.figures]
    summary = [
        (f.what, _cell(f.value), f"at {'least' if f.is_least else 'most'} {number(f.must)}")
        for f in figures
    ]
    parts = [heading]
    if figures:
        parts += ["### Summary", _grid(("", "measured", "limit"), summary)]
    for section in sections:
        parts += map(_table, section.tables)
    return "\n\n".join(parts) + "\n"


def for_page(sections: Sequence[Section], heading: str) -> str:
    """What users need of it: the main tables, and no goals."""
    figures = [figure for section in sections for figure in section.figures]
    summary = [(f.what, _cell(f.value)) for f in figures]
    parts = [heading, "### Summary", _grid(("", "measured"), summary)]
    for table in (table for section in sections for table in section.tables):
        if table.title.startswith(ON_PAGE):
            parts.append(_table(table))
    return "\n\n".join(parts) + "\n"


def _table(table: Table) -> str:
    rows = [(name, *map(_cell, cells)) for name, cells in table.rows.items()]
    absent = [f"Not measured: {name}. {reason}" for name, reason in table.absent.items()]
    return "\n\n".join([f"### {table.title}", _grid(("", *table.columns), rows), *absent])


def write_into(page: Path, text: str) -> None:
    """Replace the figures on ``page``.

    Raises:
        ValueError: The page has no place for them.
    """
    before, begin, rest = page.read_text("utf-8").partition(BEGIN)
    _, end, after = rest.partition(END)
    if not (begin and end):
        raise ValueError(f"{page} has no lines {BEGIN} and {END}")
    page.write_text(f"{before}{BEGIN}\n\n{text}\n{END}{after}", "utf-8")


def _cell(value: Spread | float | None) -> str:
    if value is None:
        return "-"
    return str(value) if isinstance(value, Spread) else number(value)


def _grid(head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """A table whose columns line up, for terminals too."""
    lines = [list(head), *map(list, rows)]
    widths = [max(3, *(len(line[n]) for line in lines)) for n in range(len(head))]
    lines.insert(1, ["-" * width for width in widths])
    return "\n".join(
        "| "
        + " | ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True))
        + " |"
        for line in lines
    )
