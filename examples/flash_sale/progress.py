"""Shows progress: as bars on a terminal, and otherwise as a line every few seconds."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Protocol

from rich.console import Console
from rich.progress import (
    BarColumn,
    MofNCompleteColumn,
    Progress,
    TaskID,
    TextColumn,
    TimeElapsedColumn,
)

if TYPE_CHECKING:
    from .sale import Outcome

#: Seconds between two lines.
LINE_EVERY = 2.0


class Display(Protocol):
    """Shows how many buyers have been served."""

    def show(self, outcomes: Sequence[Outcome]) -> None:
        """Show the progress of each approach."""


@contextmanager
def display(console: Console, title: str) -> Iterator[Display]:
    """Bars or lines, as fits the console, for the ``with`` block."""
    console.print(title, style="bold")
    if not console.is_terminal:
        yield _Lines()
        return
    columns = (TextColumn("  {task.description:16}"), BarColumn(), MofNCompleteColumn())
    # Drawn when we look, without a thread: workers may be started while it is shown.
    with Progress(*columns, TimeElapsedColumn(), console=console, auto_refresh=False) as bars:
        yield _Bars(bars)


class _Bars:
    def __init__(self, bars: Progress) -> None:
        self._bars = bars
        self._rows: dict[str, TaskID] = {}

    def show(self, outcomes: Sequence[Outcome]) -> None:
        for outcome in outcomes:
            if outcome.label not in self._rows:
                self._rows[outcome.label] = self._bars.add_task(outcome.label)
            row, total = self._rows[outcome.label], outcome.offer.buyers
            self._bars.update(row, completed=outcome.served, total=total)
        self._bars.refresh()


class _Lines:
    def __init__(self) -> None:
        self._last_line = 0.0

    def show(self, outcomes: Sequence[Outcome]) -> None:
        is_due = time.monotonic() - self._last_line >= LINE_EVERY
        if is_due or all(outcome.is_over for outcome in outcomes):
            self._last_line = time.monotonic()
            served = (
                f"{outcome.label} {outcome.served}/{outcome.offer.buyers}" for outcome in outcomes
            )
            print(f"  Buyers served: {', '.join(served)}", flush=True)
