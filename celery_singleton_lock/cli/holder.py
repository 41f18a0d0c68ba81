"""``holder``: the lock of one call, and who has it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from inspect import Parameter
from typing import Any, NamedTuple

import click
from celery.bin.base import CeleryOption

from ..errors import KeyDerivationError
from ..locking.keys import name_and_digest
from ..options.lock_options import LockOptions
from ..overview import Locks
from .alive import RunStates, said_of
from .asking import NO, Verb, as_json, timeout
from .fleet import why_locks_may_be_elsewhere
from .seen import SeenLock, look_at
from .showing import (
    counted,
    has_been,
    say,
    say_guess,
    say_json,
    seats_taken,
    short,
    span,
    whose,
)
from .typed import arguments_of, keywords_of, names_like, other_spellings, value_of


class _Call(NamedTuple):
    """A call as the user has typed it."""

    task: Any
    args: Sequence[Any]
    kwargs: dict[str, Any]


@click.command(cls=Verb)
@click.argument("task")
@click.argument("arguments", nargs=-1)
@click.option(
    "-a", "--args", cls=CeleryOption, type=arguments_of, default="[]", help="As a JSON array."
)
@click.option(
    "-k", "--kwargs", cls=CeleryOption, type=keywords_of, default="{}", help="As an object."
)
@as_json
@timeout
@click.pass_context
def holder(ctx: click.Context, /, task: str, is_json: bool, timeout: float, **typed: Any) -> None:
    """Tell the lock of one call of TASK, and who has it; exit code 1 if nobody does.

    \b
    celery -A shop singleton holder shop.report May
    celery -A shop singleton holder shop.report month=May
    celery -A shop singleton holder shop.report --args '["May"]'

    Arguments that the lock leaves out may be left out here too.
    """  # noqa: D301 - click wants that character
    app = ctx.obj.app
    call = _typed_call(_task(ctx, task), **typed)
    status = look_at(Locks(app), _key(call))
    run_states = RunStates.of_all_holders(app, [status], timeout)
    is_free = not (status.holder or status.pause)
    if is_json:
        say_json(ctx, run_states.as_data(status))
    else:
        say(ctx, status.key, *_told(status, run_states))
        if is_free:
            say(ctx, *_others_like(call), *why_locks_may_be_elsewhere(app, timeout))
    if is_free:
        ctx.exit(NO)


def _task(ctx: click.Context, typed: str) -> Any:
    """The singleton task that a name, or a part of one, means; a usage error unless just one."""
    tasks = {
        name: each
        for name, each in sorted(ctx.obj.app.tasks.items())
        if isinstance(getattr(each, "_singleton_checked", None), LockOptions)
    }
    meant = names_like(typed, tasks)
    if len(meant) == 1:
        say_guess(ctx, typed, meant[0])
        return tasks[meant[0]]
    which = f"It may be {', '.join(meant)}" if meant else f"Those are {', '.join(tasks) or 'none'}"
    raise click.UsageError(f"{typed} is no task of this app that takes locks. {which}")


def _typed_call(
    task: Any, arguments: Sequence[str], args: Sequence[Any], kwargs: dict[str, Any]
) -> _Call:
    """Build the call from ``--args``, ``--kwargs`` and the command line's other ``arguments``.

    ``month=May`` is a keyword argument if the task accepts that name, and else a positional one.
    """
    positional, named = [*args], {**kwargs}
    parameters = task._singleton_own_options.signature.parameters
    takes_any = any(each.kind is each.VAR_KEYWORD for each in parameters.values())
    for each in arguments:
        name, is_named, value = each.partition("=")
        name = name.strip()
        if is_named and (name in parameters or (takes_any and name.isidentifier())):
            named[name] = value_of(value.strip())
        else:
            positional.append(value_of(each))
    return _Call(task, positional, named)


def _key(call: _Call) -> str:
    """The lock key of a call, in which the user may omit arguments outside ``lock_args``."""
    task, args, kwargs = call
    options = task._singleton_own_options
    parameters = options.signature.parameters
    if isinstance(options.lock_args, tuple):  # of names
        # Just as many values as lock_args has names: take them for those parameters.
        if len(args) == len(options.lock_args) < len(parameters) and not kwargs:
            args, kwargs = (), dict(zip(options.lock_args, args, strict=True))
        # Pass None for omitted parameters that the signature requires and the key ignores.
        required = [name for name, each in parameters.items() if each.default is each.empty]
        left_out = {*required} - {*list(parameters)[: len(args)], *kwargs, *options.lock_args}
        variadic = {n for n, each in parameters.items() if each.kind in _SEVERAL}
        kwargs = {**dict.fromkeys(left_out - variadic), **kwargs}
    try:
        return str(task.lock(*args, **kwargs).key)
    except (TypeError, KeyDerivationError) as error:
        takes = ", ".join(parameters) or "no arguments"
        raise click.UsageError(f"{error}. {task.name} takes {takes}") from error


_SEVERAL = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


def _others_like(call: _Call) -> Iterator[str]:
    """Hints for a call whose lock is free: held locks of its task that the user may have meant."""
    task, locks = call.task, Locks(call.task.app)
    for other in _spelled_otherwise(call):
        try:
            status = locks.status(_key(other))
        except click.UsageError:
            continue
        if status.holder:
            shown = ", ".join(map(repr, [*other.args, *other.kwargs.values()]))
            yield f"Did you mean {shown}? {short(status.key)} is {whose(status.holder)}"
            return
    name = task._singleton_own_options.lock_name
    held = [each for each in locks if each.holder and name_and_digest(each.key)[0] == name]
    if held:
        yield (
            f"With other arguments, {len(held)} of its locks are held. See them with "
            f"'singleton list --args --task {name}'"
        )


def _spelled_otherwise(call: _Call) -> Iterator[_Call]:
    """Other calls that the user may have meant by the same input.

    A single list, dict or ``a,b`` may stand for all arguments, and ``7`` for ``"7"``.
    """
    task, args, kwargs = call
    if len(args) == 1 and isinstance(args[0], list):
        yield _Call(task, args[0], kwargs)
    if len(args) == 1 and isinstance(args[0], dict):
        yield _Call(task, (), args[0])
    if len(args) == 1 and isinstance(args[0], str) and "," in args[0]:
        yield _Call(task, [value_of(each.strip()) for each in args[0].split(",")], kwargs)
    for spelled in other_spellings([*args, *kwargs.values()]):
        yield _Call(
            task, spelled[: len(args)], dict(zip(kwargs, spelled[len(args) :], strict=True))
        )


def _told(status: SeenLock, run_states: RunStates) -> list[str]:
    """The lines to print about a lock: its holders, its pause, and how many runs wait."""
    pause = status.pause
    if status.holder is None and pause is None:
        return [f"Free. {counted(status.waiting)} for it" if status.waiting else "Free"]
    lines = [seats_taken(status)]
    for each in status.per_holder():
        phrase = has_been(each.holder) if each.holder else ""
        lines += [phrase[:1].upper() + phrase[1:], said_of(run_states.of(each), each)]
    if pause:
        lines.append(f"Paused by {pause.worker}, for another {span(pause.ttl_left or 0.0)}")
    return [*filter(None, lines), f"{counted(status.waiting)} for it"]
