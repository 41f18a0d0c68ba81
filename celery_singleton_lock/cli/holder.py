"""``holder``: the lock of one call, and who has it."""

from __future__ import annotations

from typing import Any

import click

from ..inspection.descriptions import (
    describe_overrides,
    describe_pause,
    describe_rate,
    describe_tenure,
    describe_waiting_count,
    seats_taken,
)
from ..inspection.layout import capitalized, with_details
from ..inspection.liveness import BY_RENEWALS, RunStates
from ..inspection.snapshots import LockSnapshot
from ..inspection.typed.calls import find_call, similar_lock_hints
from ..inspection.waiters import describe_waiters, list_waiters
from ..inspection.waits import describe_last
from .common import EXIT_FAILURE, Subcommand, as_json, timeout
from .fleet_warnings import why_locks_may_be_elsewhere
from .output import echo, echo_guess, echo_json
from .targets import call_options, typed_call


@click.command(
    cls=Subcommand,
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
    that are not part of the lock key (see lock_args). For a field, pass its value, or name it
    as in order.sku=tv.

    If nobody holds the lock, a queued call that keeps duplicates out is shown instead.

    Exits with 1 if the lock is free, and no such call is queued.
    """  # noqa: D301 - click wants that character
    app = ctx.obj.app
    call, status, guess = find_call(app, typed_call(ctx, task, typed["arguments"]))
    echo_guess(ctx, guess)
    run_states = RunStates.of_all_holders(app, [status], timeout)
    is_free = not status.is_blocked
    line = list_waiters(app, status.key, timeout) if typed["waiting"] else None
    if is_json:
        more = {} if line is None else {"waiters": [waiter._asdict() for waiter in line]}
        echo_json(ctx, {**run_states.as_data(status), **more})
    else:
        echo(ctx, status.key, *_sentences(status, run_states))
        if line is not None:
            echo(ctx, *describe_waiters(line, status.waiting))
        echo(ctx, *filter(None, [describe_last(status)]))
        if is_free and not status.is_in_use:  # under a rate, a busy lock is free between its runs
            echo(ctx, *similar_lock_hints(call), *why_locks_may_be_elsewhere(app, timeout))
    if is_free:
        ctx.exit(EXIT_FAILURE)


def _sentences(status: LockSnapshot, run_states: RunStates) -> list[str]:
    """The lines to print about a lock: its holders, pause and limits, and how many runs wait."""
    limits = [*filter(None, [describe_rate(status)]), *describe_overrides([status])]
    if not status.is_blocked:
        waiting = [describe_waiting_count(status.waiting)] if status.waiting else []
        return ["The lock is free", *limits, *waiting]
    lines = [seats_taken(status)]
    for row in status.per_holder():
        phrase = describe_tenure(row.holder, row.workflow) if row.holder else ""
        lines.append(with_details(capitalized(phrase), run_states.describe(row)))
    lines += [capitalized(describe_pause(pause)) for pause in status.pauses]
    return [*filter(None, lines), *limits, describe_waiting_count(status.waiting)]
