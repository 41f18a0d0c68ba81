"""How the commands print: as lines of text, or as JSON."""

from __future__ import annotations

import json
from typing import Any

import click

from ..inspection.layout import escaped, in_one_line
from ..text.escaping import escape

#: Where a command's context, and its JSON, have what it could not check.
NOT_CHECKED = "not_checked"


def echo(ctx: click.Context, *lines: str) -> None:
    """Print lines, with unprintable characters escaped."""
    for line in lines:
        ctx.obj.echo(escaped(line))


def confirm(ctx: click.Context, *lines: str) -> None:
    """Print what a verb has done, unless ``celery -q`` leaves that out."""
    if not ctx.obj.quiet:
        echo(ctx, *lines)


def echo_guess(ctx: click.Context, guess: str) -> None:
    """Print to stderr what a name or a task id was taken for, unless ``guess`` is empty."""
    if guess and not ctx.obj.quiet:
        ctx.obj.error(escape(f"Matched {guess}"))


def echo_json(ctx: click.Context, found: Any) -> None:
    """Print one JSON document, and nothing else. A list names what was not checked per entry."""
    if gaps := ctx.meta.get(NOT_CHECKED):
        more = {NOT_CHECKED: [in_one_line(gap) for gap in gaps]}
        found = [entry | more for entry in found] if isinstance(found, list) else found | more
    ctx.obj.echo(json.dumps(found, indent=2))
