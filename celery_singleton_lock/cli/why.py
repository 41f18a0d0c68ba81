"""``why``: where a run is, and what it waits for."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

import click

from ..app.task_pauses import TaskPause, is_of_task
from ..inspection import Locks
from ..inspection.calls import first_queued_calls
from ..inspection.descriptions import (
    MOST_NAMED,
    as_data,
    describe_overrides,
    describe_task,
    describe_waiting_count,
    short,
    task_pause_as_data,
)
from ..inspection.layout import lines, plural, remedy, singleton_command, with_details
from ..inspection.liveness import BY_RENEWALS, RunStates
from ..inspection.snapshots import LockSnapshot, survey, with_limits, with_seats
from ..inspection.waits import describe_last
from ..inspection.why.answers import Answer
from ..inspection.why.obstacles import describe_holders, how_to_resume, how_to_unblock
from ..inspection.why.search import Search
from ..inspection.why.wanted import WantedRun
from ..locking.keys import is_wildcard, lock_name_of
from ..locking.stores.base import LockStatus
from ..text.escaping import shorten, strip_quotes
from .common import EXIT_FAILURE, Subcommand, as_json, timeout
from .lookup import describe_several, find_lock_name, match_locks, matching_names
from .output import echo, echo_guess, echo_json
from .parsing import parse_task_ids


@click.command(
    cls=Subcommand,
    short_help="Explain why a task is not running.",
    needs_workers="Which tasks are running or waiting on the workers, and which queues the workers "
    f"consume\n{BY_RENEWALS}",
    needs_queues="The messages in the queues",
)
@click.argument("task_id")
@as_json
@timeout
@click.pass_context
def why(ctx: click.Context, /, task_id: str, is_json: bool, timeout: float, **_: Any) -> None:
    """Explain why the task with the id TASK_ID is not running, or what happened to it.

    The answer says whether the task holds a lock, is waiting for one, is still in its queue, was
    skipped or has finished. The first few characters of the id are enough, and you can also paste
    a log message that contains it.

    If the task waits for a rate limit, a pause or a minimum hold time, the answer estimates for how
    long. That assumes that the workers have free processes, and that each call ahead runs once.

    If you pass the name of a task or a lock instead, the command shows who holds each of its locks
    and how many tasks are waiting.

    Exits with 1 if the task is not found.
    """
    app = ctx.obj.app
    typed = strip_quotes(task_id, strip_punctuation=True)
    if not typed:
        raise click.UsageError("Pass a task id or a task name")
    locks, paused, meant = _locks_named(app, task_id)
    if locks or paused:
        _print_locks(ctx, locks, paused, is_json, timeout)
        return
    run = WantedRun(app, parse_task_ids(task_id), timeout)
    search = Search(app, run)
    answer = search.answer() or search.answer_to_prefix()
    is_known = answer is not None
    if not is_known and not meant and matching_names(app, typed, (), any_part=True):
        # Only now, because the beginning of a task id may be part of a name too.
        locks, paused, meant = _locks_named(app, task_id, any_part=True)
        if locks or paused:
            echo_guess(ctx, typed, ", ".join(meant))
            _print_locks(ctx, locks, paused, is_json, timeout)
            return
    if not is_known and meant:
        text = with_details(
            f"No task holds or is waiting for a lock of {', '.join(meant)}",
            "To find out what happened to a particular call, pass its task id",
        )
        is_ambiguous = len(set(meant.values())) > 1
        answer = Answer("unknown", describe_several(typed, meant) if is_ambiguous else text, {})
    if answer is None:
        answer = search.nowhere()
        if not re.search(r"\d", typed):  # probably meant as a name
            remark = f"No singleton task or lock is named {shorten(typed)}, "
            remark += "so it was treated as a task id"
            answer = answer._replace(text=lines(remark, answer.text))
    if is_json:
        echo_json(ctx, {"task_id": run.task_id, "state": answer.state, **answer.more})
    else:
        if is_known:
            echo_guess(ctx, task_id, run.task_id)
        echo(ctx, answer.text)
    if not is_known:
        ctx.exit(EXIT_FAILURE)


def _locks_named(
    app: Any, text: str, any_part: bool = False
) -> tuple[list[LockSnapshot], TaskPause | None, dict[str, str]]:
    """The locks to report on, if the user asks about a task or a lock and not about a run.

    Also returns the pause of their whole task, and the names that the text may mean.
    """
    typed = strip_quotes(text, strip_punctuation=True)
    is_run = re.search(r"\[|\btask |[0-9a-f]{8}-", text)  # "name[id]", "task id", or a UUID
    if is_run and not matching_names(app, typed, ()):
        return [], None, {}
    locks = Locks(app)
    found, pauses, limited = survey(locks)
    tasks = {lock_name_of(status.key): status for status in limited}
    found += [LockStatus(call.key, call.holder) for call in first_queued_calls(app, found)]
    in_use = {lock_name_of(status.key) for status in found} | {
        task_pause.lock_name for task_pause in pauses
    }
    meant = matching_names(app, typed, {*in_use, *tasks}, any_part)
    names = set(meant.values())
    name = None
    if len(names) == 1:
        name = names.pop()
    elif pauses or tasks:
        name = find_lock_name(app, text)
    paused = next((task_pause for task_pause in pauses if task_pause.lock_name == name), None)
    if name:
        named = [status for status in found if lock_name_of(status.key) == name]
    else:
        named = match_locks(text, found, locks.key_prefix)
    whole = [tasks[name]] if name in tasks else []
    return [*whole, *with_limits(locks, with_seats(locks, named))], paused, meant


def _print_locks(
    ctx: click.Context,
    found: Sequence[LockSnapshot],
    paused: TaskPause | None,
    is_json: bool,
    seconds: float,
) -> None:
    """Print who has each lock and how many runs wait. Workers have ``seconds`` to answer.

    ``paused`` is the pause of their whole task, which is printed once. So are its overrides, for
    which ``found`` may have a lock with the digest ``*``.
    """
    if is_json:
        pause = task_pause_as_data(paused) if paused else None
        echo_json(
            ctx,
            {
                "state": "locks",
                "locks": [as_data(status) for status in found],
                "paused_task": pause,
            },
        )
        return
    if paused:
        resume = how_to_resume(shorten(paused.lock_name)) if paused.is_complete else ""
        echo(ctx, lines(describe_task(paused), resume))
        found = [
            status._replace(pause=None) if is_of_task(status.pause) else status for status in found
        ]
    tasks = [status for status in found if is_wildcard(status.key)]
    found = [status for status in found if not is_wildcard(status.key)]
    found.sort(key=lambda status: (-status.waiting, not status.holder))
    run_states = RunStates.of_all_holders(ctx.obj.app, found, seconds)
    for status in found[:MOST_NAMED]:
        text = describe_holders(status, run_states) or (
            "Nobody holds it" if paused else "The lock is free"
        )
        details = (
            text,
            describe_waiting_count(status.waiting),
            describe_last(status),
            how_to_unblock(status, run_states),
        )
        echo(ctx, with_details(short(status.key), *details))
    echo(ctx, *describe_overrides([*tasks, *found[:MOST_NAMED]]))
    if len(found) > MOST_NAMED:
        name = lock_name_of(found[0].key)
        more = plural(len(found) - MOST_NAMED, "more lock")
        echo(ctx, remedy(f"To see {more}", singleton_command("list", "--task", shorten(name))))
