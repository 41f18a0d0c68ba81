"""``why``: where a run is, and what it waits for."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import click

from ..inspection.liveness import BY_RENEWALS
from ..inspection.why.questions import explain, explain_call
from .common import EXIT_FAILURE, Subcommand, as_json, timeout
from .output import echo, echo_guess, echo_json
from .targets import call_options, typed_call


@click.command(
    cls=Subcommand,
    short_help="Explain why a task is not running.",
    needs_workers="Which tasks are running or waiting on the workers, and which queues the workers "
    f"consume\n{BY_RENEWALS}",
    needs_queues="The messages in the queues",
)
@click.argument("task", metavar="TASK_ID_OR_NAME")
@click.argument("arguments", nargs=-1)
@call_options
@as_json
@timeout
@click.pass_context
def why(
    ctx: click.Context,
    /,
    task: str,
    arguments: Sequence[str],
    is_json: bool,
    timeout: float,
    **_: Any,
) -> None:
    """Explain why a task is not running, or what happened to it.

    \b
    Examples:
      celery -A shop singleton why 7f9c5b6d
      celery -A shop singleton why shop.report May
      celery -A shop singleton why shop.report

    For a task id, the answer says whether the task holds a lock, is waiting for one, is still in
    its queue, was skipped or has finished. The first few characters of the id are enough, and you
    can also paste a log message that contains it.

    For the name of a task or a lock, the command shows who holds each of its locks and how many
    tasks are waiting. ARGUMENTS select one of those locks, as they do for "holder".

    If a task waits for a rate limit, a pause or a minimum hold time, the answer estimates for how
    long. That assumes that the workers have free processes, and that each call ahead runs once.

    Exits with 1 if the task is not found, or if the lock is not in use.
    """  # noqa: D301 - click wants that character
    app = ctx.obj.app
    typed = typed_call(ctx, task, arguments)
    if typed.has_arguments(app):
        answer = explain_call(app, typed, timeout)
    else:
        answer = explain(app, task, timeout)
    if is_json:
        echo_json(ctx, {"state": answer.state, **answer.more})
    else:
        echo_guess(ctx, answer.guess)
        echo(ctx, answer.text)
    if answer.state in ("unknown", "free"):
        ctx.exit(EXIT_FAILURE)
