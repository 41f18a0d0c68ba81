"""Shows the results of all failures in one table."""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence

from rich import box
from rich.console import Console
from rich.progress import track
from rich.table import Table

from fleet import end_if_asked
from redis_program import RedisServerNotFound

from .table import ROWS, Result, results


def show() -> int:
    """Cause the failures and show the results; returns the exit code.

    It is 0 when our lock did no harm.
    """
    console = Console(highlight=False)
    console.print("Testing each lock recipe, and this package's lock, against the same failure")
    found = []
    try:
        for result in track(results(), "  Running", total=len(ROWS), console=console):
            end_if_asked()
            found.append(result)
    except RedisServerNotFound as error:
        print(f"lock_recipes: {error}", file=sys.stderr)
        return 1
    console.print(_table(found))
    print(json.dumps({"runs": [result.as_json() for result in found]}), flush=True)
    return int(not all(result.ours.is_good for result in found))


def _table(found: Sequence[Result]) -> Table:
    table = Table(box=box.SIMPLE_HEAD, show_lines=True)
    for heading in (
        "Recipe",
        "Failure",
        "With the recipe",
        "With this package",
        "Recipe's commands",
    ):
        table.add_column(heading)
    for result in found:
        colour = "green" if result.theirs.is_good else "red"
        table.add_row(
            result.row.title,
            result.row.accident,
            f"[{colour}]{result.theirs.happened}[/]",
            f"[{'green' if result.ours.is_good else 'red'}]{result.ours.happened}[/]",
            result.commands,
        )
    return table
