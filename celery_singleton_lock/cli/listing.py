"""``list``: which locks are not free, and who has them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import click

from ..inspection import Locks
from ..inspection.calls import call_entries, first_queued_calls
from ..inspection.descriptions import age, describe_overrides, describe_task
from ..inspection.layout import escaped, plural
from ..inspection.liveness import BY_RENEWALS, RunStates, is_alive
from ..inspection.remote import fetch_arguments
from ..inspection.rows import (
    STATES,
    all_locks,
    oldest_first,
    rate_cells,
    row_cells,
    row_colour,
    seats_cell,
    steps_cell,
    troubled_first,
)
from ..inspection.snapshots import LockSnapshot
from ..inspection.typed.names import describe_guess, matching_names, names_like
from ..locking.keys import is_wildcard, lock_name_of
from .common import Subcommand, as_json, duration, more_queues, timeout
from .fleet_warnings import why_locks_may_be_elsewhere
from .output import echo, echo_guess, echo_json
from .tables import Column, cut_middle, cut_start, echo_table

_COLUMNS = (
    Column("LOCK", least=22, cut=cut_start),
    Column("STATE"),
    Column("TASK ID", least=9, is_id=True, priority=8),
    Column("WORKER", least=12, cut=cut_middle, priority=3),
    Column("AGE"),  # never hidden, because it is what gives away a stuck lock
    Column("TTL", priority=1),
    Column("WAITING", priority=7),
)
_SEATS = Column("SEATS", priority=5)
_STEPS = Column("STEPS", priority=4)
_RATE = (Column("RATE", priority=6), Column("NEXT START", priority=2))
_ARGUMENTS = Column("ARGUMENTS", least=12)


class _State(click.Choice):  # type: ignore[type-arg]
    """One of :data:`STATES`, as people write it: ``handed over``."""

    def convert(self, value: Any, param: Any, ctx: Any) -> Any:
        """Accept the state in any case, and with spaces or hyphens for underscores."""
        spelled = str(value).strip().lower().replace(" ", "_").replace("-", "_")
        return super().convert(spelled, param, ctx)


@click.command(
    "list",
    cls=Subcommand,
    short_help="List the locks that are in use.",
    needs_workers="What the workers are running, with which arguments, and whether they use this "
    f"lock store\n{BY_RENEWALS}",
)
@click.option(
    "--task", metavar="NAME", help="Filter by task name or lock name. Part of a name is enough."
)
@click.option(
    "--worker",
    metavar="NAME",
    help="Filter by the worker that holds the lock. Part of a name is enough.",
)
@click.option(
    "--state", type=_State(STATES), metavar="STATE", help=f"Filter by state: {', '.join(STATES)}."
)
@click.option(
    "--older-than",
    type=duration,
    help="Show only locks held for longer than this, such as 90s, 10m or 2h.",
)
@click.option(
    "--limit",
    type=click.IntRange(1),
    default=1000,
    show_default=True,
    metavar="N",
    help="Show at most this many locks.",
)
@click.option("--args", "with_args", is_flag=True, help="Show task arguments.")
@more_queues
@as_json
@timeout
@click.pass_context
def list_(
    ctx: click.Context,
    /,
    limit: int,
    with_args: bool,
    is_json: bool,
    timeout: float,
    **filters: Any,
) -> None:
    """List the locks that are in use, oldest first.

    A lock is in use if it is held, reserved or paused, if tasks are waiting for it, or if it has an
    override or recent starts that count against a rate limit. Each holder gets its own row, except
    that a lock with a rate limit gets only one. With --state reserved, each queued call that keeps
    its duplicates out gets a row too.

    TTL is when the lock expires unless it is renewed. WAITING includes the calls in backlogs. STEPS
    counts those that a workflow has published so far, and a step is queued until it starts.
    """
    app = ctx.obj.app
    del filters["queues"]  # no filter: the app knows these queues by now
    every, partly_paused = all_locks(Locks(app))
    if filters["state"] == "reserved":
        every += call_entries(app, with_successes=False)
    elif filters["state"] is None:
        every += first_queued_calls(app, every)
    for pause in partly_paused:
        ctx.obj.error(escaped(describe_task(pause)))
    rows = list(_filtered(ctx, [one for status in every for one in status.per_holder()], **filters))
    found = _by_lock(rows)
    asked = found if filters["state"] == "dead" else found[:limit]
    states = RunStates.of_all_holders(app, [group[0] for group in asked], timeout)
    if filters["state"] == "dead":
        found = _by_lock([row for row in rows if is_alive(states.of(row)) is False])
    shown = found[:limit]
    holders = [holder for group in shown for holder in group[0].holders]
    arguments = fetch_arguments(app, holders, timeout) if with_args else None
    if is_json:
        echo_json(ctx, [_data(group[0], states, arguments) for group in shown])
        return
    if shown:
        _echo_rows(ctx, shown, states, arguments)
        if not ctx.obj.quiet:
            echo(ctx, *describe_overrides(group[0] for group in shown))
    elif every and not ctx.obj.quiet:
        echo(ctx, f"No locks match these filters ({len(every)} in use)")
    elif not ctx.obj.quiet:
        echo(ctx, f"No locks in {Locks(app).place}", *why_locks_may_be_elsewhere(app, timeout))
    if len(found) > limit and not ctx.obj.quiet:
        more = plural(len(found) - limit, "more lock")
        ctx.obj.error(f"{more} not shown. Pass --limit {len(found)} to see all of them")


def _by_lock(rows: Sequence[LockSnapshot]) -> list[list[LockSnapshot]]:
    """The rows of each lock. The oldest lock comes first, and so does its oldest holder."""
    by_key: dict[str, list[LockSnapshot]] = {}
    for row in sorted(rows, key=oldest_first):
        by_key.setdefault(row.key, []).append(row)
    return list(by_key.values())


def _echo_rows(
    ctx: click.Context,
    by_lock: Sequence[Sequence[LockSnapshot]],
    states: RunStates,
    arguments: Mapping[str, str] | None,
) -> None:
    """Print the table, with the columns for seats, rates and steps only if a lock needs them."""
    has_seats = any(rows[0].is_shared for rows in by_lock)
    has_rates = any(rows[0].rates for rows in by_lock)
    columns = [*_COLUMNS, _SEATS] if has_seats else [*_COLUMNS]
    if has_rates:
        columns += _RATE
    has_steps = any(rows[0].workflows for rows in by_lock)
    if has_steps:
        columns.append(_STEPS)
    if arguments is not None:
        columns.append(_ARGUMENTS)
    cells = []
    colours = []
    for rows in by_lock:
        first = rows[0]
        # The one row of a lock with a rate shows a holder that needs attention, or else the oldest.
        shown = troubled_first(rows, states)[:1] if first.rates else rows
        for row in shown:
            more = [seats_cell(row)] if has_seats else []
            if has_rates:
                more += rate_cells(row)
            if has_steps:
                more.append(steps_cell(row))
            if arguments is not None:
                more.append(_arguments(row, arguments) or "-")
            cells.append((*row_cells(row, states), *more))
            colours.append(row_colour(row, states))
    echo_table(ctx, columns, cells, colours)


def _filtered(
    ctx: click.Context,
    found: Sequence[LockSnapshot],
    task: str | None,
    worker: str | None,
    state: str | None,
    older_than: float | None,
) -> Iterator[LockSnapshot]:
    """The rows that pass the filters of ``list``, each ``None`` if it was not given.

    The state "dead" filters nothing here: the caller has to ask the workers for that.
    """
    names = {lock_name_of(status.key) for status in found}
    wanted_names = _meant(ctx, task, names, _lock_name(ctx.obj.app, task, names))
    workers = {one for status in found for one in status.workers}
    wanted_workers = _meant(ctx, worker, workers, worker)
    for status in found:
        if wanted_names is not None and lock_name_of(status.key) not in wanted_names:
            continue
        if wanted_workers is not None and not any(one in wanted_workers for one in status.workers):
            continue
        if state not in (None, "dead") and state not in _states(status):
            continue
        if older_than is None or _is_older(status, older_than):
            yield status


def _states(status: LockSnapshot) -> set[str | None]:
    """The values of ``--state`` that match this lock."""
    states = {one.state for one in (status.holder, status.pause) if one}
    if status.is_rate_limited:
        states.add("rate_limited")
    if status.workflow:
        states.add("workflow")
    if not states:
        states.add("limited" if is_wildcard(status.key) else "free")
    return states


def _is_older(status: LockSnapshot, seconds: float) -> bool:
    holder = status.holder or status.pause
    return holder is not None and age(holder.since) > seconds


def _meant(
    ctx: click.Context, typed: str | None, known: set[str], exact: str | None
) -> Sequence[str] | None:
    """The names in ``known`` that a filter selects; ``None`` without a filter. Prints any guess.

    ``exact`` is looked for first: the lock name of the task that was typed, or the text itself.
    """
    if typed is None or exact is None:
        return None
    if exact in known:
        return [exact]
    meant = names_like(typed, sorted(known))
    echo_guess(ctx, describe_guess(typed, meant))
    return meant


def _lock_name(app: Any, typed: str | None, in_use: set[str]) -> str | None:
    """The lock name that the user means; what was typed if that is not just one."""
    meant = set(matching_names(app, typed, in_use, any_part=True).values()) if typed else set()
    return meant.pop() if len(meant) == 1 else typed


def _data(
    status: LockSnapshot, states: RunStates, arguments: Mapping[str, str] | None
) -> dict[str, Any]:
    """One lock for ``list --json``. ``arguments`` are by task id; ``None`` without ``--args``."""
    data = states.as_data(status)
    if arguments is not None:
        data["arguments"] = _arguments(status, arguments)
        for holder in data["holders"]:
            holder["arguments"] = arguments.get(holder["task_id"])
    return data


def _arguments(status: LockSnapshot, arguments: Mapping[str, str]) -> str | None:
    """The arguments of the holder's run, as text; ``None`` if no worker has reported any."""
    return arguments.get(status.holder.task_id) if status.holder else None
