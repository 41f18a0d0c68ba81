"""``holder``: the lock of one call, and who has it."""

from __future__ import annotations

from typing import Any

import click
from celery.bin.base import CeleryOption

from .calls import call_options, look_at_call, others_like
from .common import NO, Verb, as_json, timeout
from .fleet import why_locks_may_be_elsewhere
from .liveness import RunStates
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
from .views import SeenLock
from .waiters import said_of_waiters, waiters_of
from .waits import said_of_last


@click.command(
    cls=Verb,
    needs_workers="what workers run or hold back, and whether they use this lock store. "
    "Holders are judged by their renewals",
)
@click.argument("task")
@click.argument("arguments", nargs=-1)
@call_options
@click.option("-w", "--waiting", cls=CeleryOption, is_flag=True, help="Also list who waits.")
@as_json
@timeout
@click.pass_context
def holder(ctx: click.Context, /, task: str, is_json: bool, timeout: float, **typed: Any) -> None:
    """Tell the lock of one call of TASK, and who has it; exit code 1 if nobody does.

    \b
    celery -A shop singleton holder shop.report May
    celery -A shop singleton holder shop.report month=May
    celery -A shop singleton holder 'shop.report("May")'
    celery -A shop singleton holder shop.report --args '["May"]'

    TASK can also be a task's lock_name, or the name of a manual lock. Arguments that the lock
    leaves out may be left out here too.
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
        return [*limits, f"Free. {counted(status.waiting)} for it" if status.waiting else "Free"]
    lines = [seats_taken(status)]
    for each in status.per_holder():
        phrase = has_been(each.holder, each.workflow) if each.holder else ""
        lines += [phrase[:1].upper() + phrase[1:], run_states.said_of(each)]
    if pause:
        lines.append(f"Paused by {pause.worker}, for another {span(pause.ttl_left or 0.0)}")
    return [*filter(None, lines), *limits, f"{counted(status.waiting)} for it"]
