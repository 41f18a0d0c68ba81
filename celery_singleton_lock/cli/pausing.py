"""``pause`` and ``resume``: of one lock, or of a whole task."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from typing import Any

import click
from celery.bin.base import CeleryOption

from ..app.task_pauses import TaskPauses
from ..errors import ConfigurationError
from ..locking.keys import is_wildcard, name_and_digest, wildcard_keys
from ..overview import Locks
from ..plain_text import plain
from .asking import Verb, end_with_no
from .naming import key_of, lock_name_in
from .seen import with_seats
from .showing import confirm, is_in_queue, paused_by, short, span, whose
from .typed import duration

#: The states of a holder that a pause does not keep from running.
_GOES_ON = ("held", "handed_over")


@click.command(cls=Verb)
@click.argument("lock")
@click.option(
    "--for",
    "seconds",
    cls=CeleryOption,
    type=duration,
    default="1h",
    show_default=True,
    help="How long at most.",
)
@click.option("--reason", cls=CeleryOption, default="", help="Shown to whoever meets the pause.")
@click.pass_context
def pause(ctx: click.Context, /, lock: str, seconds: float, reason: str, **_: Any) -> None:
    """Let nobody take LOCK for a while; runs that meet it wait, whatever their policy says.

    A task name or a lock name means all its locks, also those of later calls. Runs that have a lock
    now go on until their end.
    """
    app = ctx.obj.app
    locks, key = Locks(app), _key_or_wildcard(app, lock)
    if is_in_queue(key):
        raise click.UsageError(f"{short(key)} is a place in the queue. Pause its lock instead")
    try:
        locks.pause(key, seconds, reason)
    except ConfigurationError as error:  # the store cannot pause a whole task
        raise end_with_no(str(error)) from error
    if is_wildcard(key):
        name = name_and_digest(key)[0]
        confirm(ctx, f"Paused all of {name} for {span(seconds)}")
        confirm(ctx, *_sharing(app, name), *_not_stopped(locks, name))
        return
    confirm(ctx, f"Paused {short(key)} for {span(seconds)}")
    whole = TaskPauses(app).over(key)
    if whole and (whole.ttl_left or 0.0) > seconds:
        confirm(ctx, f"It is also {paused_by(whole)}")
    for holder in locks.holders(key):
        if holder.state in _GOES_ON:
            confirm(ctx, f"Until that run ends, it is still {whose(holder)}")


@click.command(cls=Verb)
@click.argument("lock")
@click.pass_context
def resume(ctx: click.Context, /, lock: str, **_: Any) -> None:
    """End the pause of LOCK, or of a whole task; the next in line gets the lock."""
    app = ctx.obj.app
    locks, key = Locks(app), _key_or_wildcard(app, lock)
    name, is_resumed = name_and_digest(key)[0], locks.resume(key)
    if is_wildcard(key):
        if not is_resumed:
            raise end_with_no(f"{name} is not paused as a whole", *_still_paused(locks, name))
        confirm(ctx, f"Resumed all of {name}", *_sharing(app, name), *_still_paused(locks, name))
    elif is_resumed:
        confirm(ctx, f"Resumed {short(key)}")
    elif whole := TaskPauses(app).over(key):
        raise end_with_no(
            f"{short(key)} stays {paused_by(whole)}. To end that: "
            f"singleton resume {shlex.quote(name)}"
        )
    else:
        raise end_with_no(f"{short(key)} is not paused")


def _key_or_wildcard(app: Any, typed: str) -> str:
    """The key of the lock that a text names. For a whole task, a key with the digest ``*``."""
    locks = Locks(app)
    if name := lock_name_in(app, typed):
        return wildcard_keys(locks.key_prefix, name)[0]
    try:
        return key_of(locks, typed)
    except click.UsageError as error:
        hint = plain(TaskPauses(app).hint(typed))
        raise click.UsageError(f"{error.message}. Nor is it a task that locks{hint}") from error


def _sharing(app: Any, name: str) -> Iterator[str]:
    """A line with the tasks that have this lock name, unless it is only the task of that name."""
    tasks = [each.task_name for each in TaskPauses(app).tasks_of(name)]
    if tasks and tasks != [name]:
        yield f"This applies to each task with that lock_name: {', '.join(tasks)}"


def _not_stopped(locks: Locks, name: str) -> Iterator[str]:
    """Lines on what may run although all locks of this name are paused."""
    found = with_seats(locks, (each for each in locks if name_and_digest(each.key)[0] == name))
    count = sum(holder.state in _GOES_ON for each in found for holder in each.holders)
    if count:
        yield "1 run goes on until its end" if count == 1 else f"{count} runs go on until their end"
    yield "Workers of earlier releases pause only the locks that are known now, and run other calls"


def _still_paused(locks: Locks, name: str) -> Iterator[str]:
    """A line for each lock of this name that has a pause of its own."""
    for each in locks:
        if each.pause and name_and_digest(each.key)[0] == name:
            yield f"{short(each.key)} stays {paused_by(each.pause)}"
