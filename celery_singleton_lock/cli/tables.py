"""Tables that fit a terminal: they cut what matters least, and a cut name can still be pasted."""

from __future__ import annotations

import sys
import textwrap
from collections.abc import Callable, Sequence
from itertools import zip_longest
from shutil import get_terminal_size
from typing import NamedTuple

import click

from ..text.escaping import escape

#: Characters between two columns.
GAP = 2
_CUT = "\u2026"


class Column(NamedTuple):
    """One column.

    Attributes:
        title: Its head.
        least: Characters that it keeps; 0 if it is never cut.
        cut: Shortens a cell to so many characters.
        is_id: Whether its cells are either whole or cut to ``least``, and nothing in between.
        priority: Decides which columns are hidden on a narrow terminal: the lowest goes first.
            ``None`` if the column is always shown.
    """

    title: str
    least: int = 0
    cut: Callable[[str, int], str] = lambda text, width: text[: width - 1] + _CUT
    is_id: bool = False
    priority: int | None = None


def cut_start(text: str, width: int) -> str:
    """Cut off the start, because the end says more: ``…synchronise_tracking_numbers:0d5f8a21``."""
    return _CUT + text[len(text) - width + 1 :]


def cut_middle(text: str, width: int) -> str:
    """Cut out the middle, because both ends matter: ``celery@or…x2x4z``."""
    tail = (width - 1) // 2
    return text[: width - 1 - tail] + _CUT + text[len(text) - tail :]


def echo_table(
    ctx: click.Context,
    columns: Sequence[Column],
    rows: Sequence[Sequence[str]],
    colours: Sequence[str] = (),
) -> None:
    """Print a table.

    On a terminal it is cut to fit, and a note below it names the columns that had to be hidden.
    Programs get all columns, and all cells whole.

    Args:
        ctx: Click's context.
        columns: The columns.
        rows: Rows, with a cell for each column.
        colours: A colour for each row, to show which need attention; an empty one for none.
    """
    rows = [tuple(map(escape, row)) for row in rows]
    if not sys.stdout.isatty():
        _print(ctx, columns, rows, ())
        return
    width = get_terminal_size().columns
    shown, rows = fitted(columns, rows, width)
    _print(ctx, shown, rows, colours)
    hidden = [column.title for column in columns if column not in shown]
    if hidden and not ctx.obj.quiet:
        ctx.obj.echo(textwrap.fill(f"Widen the terminal to see: {', '.join(hidden)}", width))


def _print(
    ctx: click.Context,
    columns: Sequence[Column],
    rows: Sequence[Sequence[str]],
    colours: Sequence[str],
) -> None:
    if not ctx.obj.quiet:
        rows = [[column.title for column in columns], *rows]
        colours = ["", *colours]
    widths = [max(map(len, cells)) for cells in zip(*rows, strict=True)]
    for cells, colour in zip_longest(rows, colours[: len(rows)]):
        line = (" " * GAP).join(map(str.ljust, cells, widths)).rstrip()
        ctx.obj.echo(ctx.obj.style(line, fg=colour) if colour else line)


def fitted(
    columns: Sequence[Column], rows: Sequence[Sequence[str]], width: int
) -> tuple[list[Column], list[tuple[str, ...]]]:
    """The columns and rows, cut to ``width`` characters if that is possible.

    Columns that may be hidden are added by their priority, each only if there is still room for
    its minimum width. Then the column that is furthest above its minimum shrinks, one character at
    a time.
    """
    widths = _widths(columns, rows)
    least = [min(size, column.least or size) for size, column in zip(widths, columns, strict=True)]
    shown = [number for number, column in enumerate(columns) if column.priority is None]
    for number in sorted(range(len(columns)), key=lambda n: -(columns[n].priority or 0)):
        if number not in shown and sum(least[n] + GAP for n in shown) + least[number] <= width:
            shown = sorted([*shown, number])
    columns = [columns[n] for n in shown]
    rows = [[row[n] for n in shown] for row in rows]
    widths = [widths[n] for n in shown]
    least = [least[n] for n in shown]
    room = width - GAP * (len(columns) - 1)
    for number, column in enumerate(columns):  # an id is shown whole, or cut to its minimum
        if column.is_id:
            others = sum(least) - least[number]
            if others + widths[number] <= room:
                least[number] = widths[number]
            else:
                widths[number] = least[number]
    while sum(widths) > room and widths != least:
        longest = max(range(len(widths)), key=lambda n: widths[n] - least[n])
        widths[longest] -= 1
    return columns, [
        tuple(
            cell if len(cell) <= most else column.cut(cell, most)
            for cell, most, column in zip(row, widths, columns, strict=True)
        )
        for row in rows
    ]


def _widths(columns: Sequence[Column], rows: Sequence[Sequence[str]]) -> list[int]:
    return [
        max(len(column.title), *(len(row[number]) for row in rows))
        for number, column in enumerate(columns)
    ]
