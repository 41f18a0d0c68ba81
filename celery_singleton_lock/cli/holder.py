"""``holder``: the lock of one call, and who has it."""

from __future__ import annotations

from typing import Any

import click

from ..views import SeenLock
from .calls import call_options, look_at_call, others_like
from .common import NO, Verb, as_json, timeout
from .fleet import why_locks_may_be_elsewhere
from .layout import with_details
from .liveness import BY_RENEWALS, RunStates
from .output import (
    counted,
    has_been,
    said_of_overrides,
    said_of_rate,
    say,
    say_json,
    seats_taken,
    span,
)
from .waiters import said_of_waiters, waiters_of
from .waits import said_of_last


@click.command(
    cls=Verb,
    short_help="Show who holds the lock for a task and its arguments.",
    needs_workers="Which tasks are running or waiting on the workers, and whether the workers use "
    f"this lock store\n{BY_RENEWALS}",
)
@click.argument("task")
@click.argument("arguments", nargs=-1)
@call_options
@click.option("-w", "--waiting", is_flag=True, help="Also list the tasks that are waiting.")
@as_json
@timeout
@click.pass_context
def holder(ctx: click.Context, /, task: str, is_json: bool, timeout: float, **typed: Any) -> None:
    """Show who holds the lock for TASK with these arguments.

    \b
    Examples:
      celery -A shop singleton holder shop.report May
      celery -A shop singleton holder shop.report month=May
      celery -A shop singleton holder 'shop.report("May")'
      celery -A shop singleton holder shop.report --args '["May"]'

    TASK can also be a task's lock_name, or the name of a manual lock. You can omit arguments
    that are not part of the lock key (see lock_args).

    Exits with 1 if the lock is free.
    """  # noqa: D301 - click wants that character
    app = ctx.obj.app
    call, status = look_at_call(ctx, task, typed["arguments"])
    run_states = RunStates.of_all_holders(app, [status], timeout)
    is_free = not (status.holder or status.pause or status.is_rate_limited)
    line = waiters_of(app, status.key, timeout) if typed["waiting"] else None
    if is_json:
        more = {} if line is None else {"waiters": [each._asdict() for each in line]}
        say_json(ctx, {**run_states.as_data(status), **more})
    else:
        say(ctx, status.key, *_sentences(status, run_states))
        if line is not None:
            say(ctx, *said_of_waiters(line, status.waiting))
        say(ctx, *filter(None, [said_of_last(status)]))
        if is_free and not status.is_in_use:  # under a rate, a busy lock is free between its runs
            say(ctx, *others_like(call), *why_locks_may_be_elsewhere(app, timeout))
    if is_free:
        ctx.exit(NO)


def _sentences(status: SeenLock, run_states: RunStates) -> list[str]:
    """The lines to print about a lock: its holders, pause and limits, and how many runs wait."""
    pause = status.pause
    limits = [*filter(None, [said_of_rate(status)]), *said_of_overrides([status])]
    if not (status.holder or pause or status.is_rate_limited):
        return ["The lock is free", *limits, *([counted(status.waiting)] if status.waiting else [])]
    lines = [seats_taken(status)]
    for each in status.per_holder():
        phrase = has_been(each.holder, each.workflow) if each.holder else ""
        lines.append(with_details(phrase[:1].upper() + phrase[1:], run_states.said_of(each)))
    if pause:
        lines.append(f"Paused for another {span(pause.ttl_left or 0.0)} by {pause.worker}")
    return [*filter(None, lines), *limits, counted(status.waiting)]
