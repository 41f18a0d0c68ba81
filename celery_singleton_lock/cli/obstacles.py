"""What keeps a run from its lock, in sentences for ``why``."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import click

from ..app.task_pauses import TaskPause, is_of_task
from ..locking.keys import is_wildcard, name_and_digest
from ..locking.stores.base import Waiter
from ..worker.remote_command import COMMAND
from .common import ask_workers
from .liveness import RunStates
from .lookup import MOST_NAMED
from .output import (
    as_data,
    counted,
    has_been,
    said_of_overrides,
    said_of_rate,
    said_of_steps,
    said_of_task,
    say,
    say_json,
    seats_taken,
    short,
    task_pause_as_data,
)
from .views import SeenLock
from .waits import said_of_last


def print_locks(
    ctx: click.Context,
    found: Sequence[SeenLock],
    paused: TaskPause | None,
    is_json: bool,
    seconds: float,
) -> None:
    """Print who has each lock and how many runs wait. Workers have ``seconds`` to answer.

    ``paused`` is the pause of their whole task, which is printed once. So are its overrides, for
    which ``found`` may have a lock with the digest ``*``.
    """
    if is_json:
        pause = paused and task_pause_as_data(paused)
        say_json(
            ctx,
            {"state": "locks", "locks": [as_data(each) for each in found], "paused_task": pause},
        )
        return
    if paused:
        say(ctx, said_of_task(paused))
        found = [each._replace(pause=None) if is_of_task(each.pause) else each for each in found]
    tasks = [each for each in found if is_wildcard(each.key)]
    found = [each for each in found if not is_wildcard(each.key)]
    found.sort(key=lambda each: (-each.waiting, not each.holder))
    run_states = RunStates.of_all_holders(ctx.obj.app, found, seconds)
    for each in found[:MOST_NAMED]:
        text = who_has(each, run_states) or ("Nobody has it" if paused else "The lock is free")
        parts = text, f"{counted(each.waiting)} for it", said_of_last(each)
        say(ctx, f"{short(each.key)}: {'. '.join(filter(None, parts))}")
    say(ctx, *said_of_overrides([*tasks, *found[:MOST_NAMED]]))
    if len(found) > MOST_NAMED:
        name = name_and_digest(found[0].key)[0]
        more = len(found) - MOST_NAMED
        say(ctx, f"{more} more locks: celery singleton list --task {name}")


def who_has(status: SeenLock, run_states: RunStates | None = None) -> str:
    """Sentences on who has paused the lock, its rate, and who has it; empty if none applies.

    With ``run_states``, they also say which holders run no more.
    """
    parts = [f"The lock is paused by {status.pause.worker}"] if status.pause else []
    parts += [said_of_rate(status), seats_taken(status)]
    if status.is_rate_limited and not status.is_full:  # no holder is in the way
        return ". ".join(filter(None, parts))
    subject = "One" if status.is_shared else "The lock"
    for holder in status.holders[:MOST_NAMED]:
        its_own = status.about(holder)
        parts.append(f"{subject} has been {has_been(holder, its_own.workflow)}")
        if run_states:
            parts.append(run_states.said_of(its_own))
        elif its_own.workflow:
            parts.append(said_of_steps(its_own.workflow))
    if len(status.seats) > MOST_NAMED:
        verb = "holder" if status.rates else "list"
        parts.append(f"'singleton {verb}' shows {len(status.seats) - MOST_NAMED} more")
    return ". ".join(filter(None, parts))


def why_no_seat(app: Any, status: SeenLock, first: Waiter, task_id: str, seconds: float) -> str:
    """Why a run waits although its lock seems to have room; empty if there is another reason.

    Args:
        app: The app.
        status: The lock.
        first: The first run in its line.
        task_id: The run that was asked about.
        seconds: How long the worker of ``first`` has to answer.
    """
    if status.is_exclusive and any(each.terms.seats for each in status.tasks):
        return "That holder needs the whole lock"
    if status.pause or status.is_rate_limited or len(status.seats) >= status.limit:
        return ""
    if not first.task_id:  # it waits awake, so it would have got a seat if its limit allowed that
        code = f"code that is no task on {first.worker} (pid {first.pid})"
        return f"First in line is {code}, which needs the whole lock or has a lower limit"
    answers = ask_workers(app, COMMAND, seconds, [first.worker], task_id=first.task_id)
    limit = answers.get(first.worker, {}).get("lock_limit")
    is_first = first.task_id == task_id
    subject = "This run" if is_first else f"First in line is task {first.task_id}, which"
    if limit is None:  # its worker is busy, or runs an earlier release
        return f"{subject} may need the whole lock"
    if limit == 1 and not any(callable(each.lock_limit) for each in status.tasks):
        return f"{subject} needs the whole lock"
    override = status.limits.limit_override
    if limit > len(status.seats) or (override and not override.is_ceiling):
        return f"{subject} gets a free seat as soon as a worker has a slot for it"
    return f"{subject} has lock_limit={limit}"


def in_a_circle(status: SeenLock) -> str:
    """The warning for a run that a holder of its lock has published."""
    if status.is_shared:
        return "A holder has led to this run. If it waits for its result, both may wait for ever"
    return "That run has led to this one. If it waits for its result, neither ends"
