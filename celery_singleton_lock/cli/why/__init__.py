"""``why``: where a run is, and what it waits for.

This module is the command. ``search`` looks for the run that ``wanted`` describes, ``in_line``
finds its position if it waits, and ``answers`` puts what they found into sentences.
"""

from __future__ import annotations

import re
from typing import Any

import click

from ...app.task_pauses import TaskPause
from ...escaping import shorten, strip_quotes
from ...inspection import Locks
from ...locking.keys import lock_name_of
from ...views import LockSnapshot, survey, with_limits, with_seats
from ..common import EXIT_FAILURE, Subcommand, as_json, timeout
from ..layout import lines, with_details
from ..liveness import BY_RENEWALS
from ..lookup import describe_several, find_lock_name, match_locks, matching_names
from ..obstacles import print_locks
from ..output import echo, echo_guess, echo_json
from ..parsing import task_ids
from .answers import Answer
from .search import Search
from .wanted import WantedRun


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
        print_locks(ctx, locks, paused, is_json, timeout)
        return
    run = WantedRun(app, task_ids(task_id), timeout)
    search = Search(app, run)
    answer = search.answer() or search.answer_to_prefix()
    is_known = answer is not None
    if not is_known and not meant and matching_names(app, typed, (), any_part=True):
        # Only now, because the beginning of a task id may be part of a name too.
        locks, paused, meant = _locks_named(app, task_id, any_part=True)
        if locks or paused:
            echo_guess(ctx, typed, ", ".join(meant))
            print_locks(ctx, locks, paused, is_json, timeout)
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
