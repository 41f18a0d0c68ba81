"""``list``: which locks are not free, and who has them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import click
from celery.bin.base import CeleryOption

from ..app.task_pauses import is_of_task
from ..inspection import Locks
from ..locking.keys import is_wildcard, name_and_digest, wildcard_keys
from .common import Verb, arguments_of, as_json, more_queues, timeout
from .fleet import why_locks_may_be_elsewhere
from .layout import escaped, plural
from .liveness import BY_RENEWALS, DEAD, GONE, SILENT, RunStates, is_alive
from .lookup import names_meant
from .output import (
    age,
    amount,
    precise_span,
    said_of_overrides,
    said_of_task,
    say,
    say_guess,
    say_json,
    short,
    span,
)
from .parsing import duration, names_like
from .tables import Column, cut_middle, cut_start, say_table
from .views import SeenLock, survey, with_limits, with_seats
from .workflows import FETCHED

#: The states from the store, and "dead", derived from workers' answers and missed renewals.
STATES = (
    "held",
    "workflow",
    "handed_over",
    "reserved",
    "kept",
    "paused",
    "free",
    "dead",
    "rate_limited",
    "limited",
)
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
#: What became of the holder's run → the state in the table, and the colour of a row that needs
#: attention.
_SHOWN_STATES = {DEAD: "dead", GONE: "no run", SILENT: "held, silent"}
_OF_WORKFLOWS = {DEAD: ", dead", GONE: ", dead", SILENT: ", silent", FETCHED: ", silent"}
_COLOURS = {DEAD: "red", GONE: "red", SILENT: "yellow", FETCHED: "yellow"}


class _State(click.Choice):  # type: ignore[type-arg]
    """One of :data:`STATES`, as people write it: ``handed over``."""

    def convert(self, value: Any, param: Any, ctx: Any) -> Any:
        """Accept the state in any case, and with spaces or hyphens for underscores."""
        spelled = str(value).strip().lower().replace(" ", "_").replace("-", "_")
        return super().convert(spelled, param, ctx)


@click.command(
    "list",
    cls=Verb,
    short_help="List the locks that are in use.",
    needs_workers="What the workers are running, with which arguments, and whether they use this "
    f"lock store\n{BY_RENEWALS}",
)
@click.option(
    "--task",
    cls=CeleryOption,
    metavar="NAME",
    help="Filter by task name or lock name. Part of a name is enough.",
)
@click.option(
    "--worker",
    cls=CeleryOption,
    metavar="NAME",
    help="Filter by the worker that holds the lock. Part of a name is enough.",
)
@click.option(
    "--state",
    cls=CeleryOption,
    type=_State(STATES),
    metavar="STATE",
    help=f"Filter by state: {', '.join(STATES)}.",
)
@click.option(
    "--older-than",
    cls=CeleryOption,
    type=duration,
    help="Show only locks held for longer than this, such as 90s, 10m or 2h.",
)
@click.option(
    "--limit",
    cls=CeleryOption,
    type=click.IntRange(1),
    default=1000,
    show_default=True,
    metavar="N",
    help="Show at most this many locks.",
)
@click.option("--args", "with_args", cls=CeleryOption, is_flag=True, help="Show task arguments.")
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

    A lock is in use if it is held, reserved or paused, or if tasks are waiting for it. Each holder
    gets its own row, except that a lock with a rate limit gets only one.
    """
    app = ctx.obj.app
    del filters["queues"]  # no filter: the app knows these queues by now
    every = _all_to_list(ctx)
    rows = list(_filtered(ctx, [one for each in every for one in each.per_holder()], **filters))
    found = _by_lock(rows)
    asked = found if filters["state"] == "dead" else found[:limit]
    states = RunStates.of_all_holders(app, [each[0] for each in asked], timeout)
    if filters["state"] == "dead":
        found = _by_lock([each for each in rows if is_alive(states.of(each)) is False])
    shown = found[:limit]
    holders = [holder for each in shown for holder in each[0].holders]
    arguments = arguments_of(app, holders, timeout) if with_args else None
    if is_json:
        say_json(ctx, [_data(each[0], states, arguments) for each in shown])
        return
    if shown:
        _say_rows(ctx, shown, states, arguments)
        if not ctx.obj.quiet:
            say(ctx, *said_of_overrides(each[0] for each in shown))
    elif every and not ctx.obj.quiet:
        say(ctx, f"No locks match these filters ({len(every)} in use)")
    elif not ctx.obj.quiet:
        say(ctx, f"No locks in {Locks(app).place}", *why_locks_may_be_elsewhere(app, timeout))
    if len(found) > limit and not ctx.obj.quiet:
        more = plural(len(found) - limit, "more lock")
        ctx.obj.error(f"{more} not shown. Pass --limit {len(found)} to see all of them")


def _all_to_list(ctx: click.Context) -> list[SeenLock]:
    """All locks, and one ``name:*`` for each paused or limited task. Warns of a partial pause."""
    locks = Locks(ctx.obj.app)
    statuses, paused, limited = survey(locks)
    tasks = {each.key: each for each in limited}
    for each in paused:
        key = wildcard_keys(locks.key_prefix, each.lock_name)[0]
        tasks[key] = tasks.get(key, SeenLock(key, None))._replace(pause=each.pause)
        if not each.is_complete:
            ctx.obj.error(escaped(said_of_task(each)))
    return [*with_limits(locks, with_seats(locks, statuses)), *tasks.values()]


def _by_lock(rows: Sequence[SeenLock]) -> list[list[SeenLock]]:
    """The rows of each lock. The oldest lock comes first, and so does its oldest holder."""
    by_key: dict[str, list[SeenLock]] = {}
    for row in sorted(rows, key=_since):
        by_key.setdefault(row.key, []).append(row)
    return list(by_key.values())


def _say_rows(
    ctx: click.Context,
    by_lock: Sequence[Sequence[SeenLock]],
    states: RunStates,
    arguments: Mapping[str, str] | None,
) -> None:
    """Print the table, with the columns for seats, rates and steps only if a lock needs them."""
    has_seats = any(rows[0].is_shared for rows in by_lock)
    has_rates = any(rows[0].rates for rows in by_lock)
    columns = [*_COLUMNS, _SEATS] if has_seats else [*_COLUMNS]
    columns += _RATE if has_rates else ()
    has_steps = any(rows[0].workflows for rows in by_lock)
    columns += [_STEPS] if has_steps else ()
    if arguments is not None:
        columns.append(_ARGUMENTS)
    cells, colours = [], []
    for rows in by_lock:
        first = rows[0]
        seats = f"{len(first.seats)} of {amount(first.limit)}" if first.seats else "-"
        # The one row of a lock with a rate shows a holder that needs attention, or else the oldest.
        troubled = (each for each in rows if states.of(each) in _COLOURS)
        for row in [next(troubled, first)] if first.rates else rows:
            more = [seats] if has_seats else []
            more += _rate_cells(row) if has_rates else ()
            if has_steps:
                flow = row.workflow
                more.append(f"{flow.running} running, {flow.queued} queued" if flow else "-")
            if arguments is not None:
                more.append(_arguments(row, arguments) or "-")
            cells.append((*_row(row, states), *more))
            colours.append(_colour(row, states))
    say_table(ctx, columns, cells, colours)


def _rate_cells(status: SeenLock) -> tuple[str, str]:
    """How much of its tightest rate a lock has used, and when that allows the next start."""
    use = status.tightest_rate
    if use is None:
        return "-", "-"
    when = f"in {precise_span(use.next_in)}" if use.next_in else "-" if status.is_full else "now"
    return f"{use.used} of {use.rate}", "-" if status.pause else when


def _filtered(
    ctx: click.Context,
    found: Sequence[SeenLock],
    task: str | None,
    worker: str | None,
    state: str | None,
    older_than: float | None,
) -> Iterator[SeenLock]:
    """The rows that pass the filters of ``list``, each ``None`` if it was not given.

    The state "dead" filters nothing here: the caller has to ask the workers for that.
    """
    names = {name_and_digest(each.key)[0] for each in found}
    wanted_names = _meant(ctx, task, names, _lock_name(ctx.obj.app, task, names))
    workers = {one for each in found for one in each.workers}
    wanted_workers = _meant(ctx, worker, workers, worker)
    for each in found:
        holder = each.holder or each.pause
        states = {one.state for one in (each.holder, each.pause) if one}
        states |= {"rate_limited"} if each.is_rate_limited else set()
        states |= {"workflow"} if each.workflow else set()
        states = states or {"limited" if is_wildcard(each.key) else "free"}
        if (
            (wanted_names is None or name_and_digest(each.key)[0] in wanted_names)
            and (wanted_workers is None or any(one in wanted_workers for one in each.workers))
            and (state in (None, "dead") or state in states)
            and (older_than is None or (holder is not None and age(holder.since) > older_than))
        ):
            yield each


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
    if meant:
        say_guess(ctx, typed, ", ".join(meant))
    return meant


def _lock_name(app: Any, typed: str | None, in_use: set[str]) -> str | None:
    """The lock name that the user means; what was typed if that is not just one."""
    meant = set(names_meant(app, typed, in_use, any_part=True).values()) if typed else set()
    return meant.pop() if len(meant) == 1 else typed


def _since(status: SeenLock) -> tuple[float, int]:
    """The sort key for oldest first: when the lock was taken, or else paused."""
    holder = status.holder or status.pause
    if holder or is_wildcard(status.key):
        return holder.since if holder else 0.0, 0
    return float("inf"), -status.waiting  # free locks come last, the longest line first


def _state_of(status: SeenLock, states: RunStates) -> str:
    """The lock's state in a word, and "paused" as a second one if it has a holder and a pause."""
    if status.holder is None:
        idle = "limited" if is_wildcard(status.key) else "free"
        return "paused" if status.pause else "rate limited" if status.is_rate_limited else idle
    state = _SHOWN_STATES.get(states.of(status)) or (status.holder.state or "").replace("_", " ")
    if status.workflow:
        state = "workflow" + _OF_WORKFLOWS.get(states.of(status), "")
    return f"{state}, paused" if status.pause else state


def _colour(status: SeenLock, states: RunStates) -> str:
    """The colour of the lock's row; empty if it needs no attention."""
    return _COLOURS.get(states.of(status)) or ("yellow" if status.pause else "")


def _data(
    status: SeenLock, states: RunStates, arguments: Mapping[str, str] | None
) -> dict[str, Any]:
    """One lock for ``list --json``. ``arguments`` are by task id; ``None`` without ``--args``."""
    data = states.as_data(status)
    if arguments is not None:
        data["arguments"] = _arguments(status, arguments)
        for holder in data["holders"]:
            holder["arguments"] = arguments.get(holder["task_id"])
    return data


def _arguments(status: SeenLock, arguments: Mapping[str, str]) -> str | None:
    """The arguments of the holder's run, as text; ``None`` if no worker has reported any."""
    return arguments.get(status.holder.task_id) if status.holder else None


def _row(status: SeenLock, states: RunStates) -> tuple[str, ...]:
    """The cells of one row, in the order of ``_COLUMNS``."""
    is_task = is_wildcard(status.key)  # only this row says who has paused the whole task
    holder = status.holder or (status.pause if is_task or not is_of_task(status.pause) else None)
    waiting = "-" if is_task else str(status.waiting)
    holder_cells = ("-", "-", "-", "-")
    if holder:
        holder_cells = (
            holder.task_id or "-",
            # For a reservation, `worker` is only the publisher's host.
            "-" if holder.state == "reserved" else next(iter(status.workers), "-"),
            span(age(holder.since)),
            span(holder.ttl_left or 0.0),
        )
    return (short(status.key), _state_of(status, states), *holder_cells, waiting)
