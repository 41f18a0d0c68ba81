"""Finds what a command is about: a whole task, one lock, or the lock of a call."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import deepcopy
from inspect import Parameter
from typing import Any, NamedTuple

import click
from click.core import ParameterSource

from ..app.locked_tasks import tasks_that_lock
from ..app.task_pauses import TaskPauses
from ..errors import ConfigurationError, KeyDerivationError
from ..inspection import Locks
from ..inspection.calls import queued_calls
from ..inspection.descriptions import describe_ownership, short
from ..inspection.layout import lines, plural, remedy, singleton_command, with_details
from ..inspection.snapshots import LockSnapshot, lock_snapshot
from ..locking.keys import is_queued_key, is_wildcard, lock_name_of
from ..manual_lock import Lock, lock
from ..text.escaping import escape, shorten
from .lookup import key_or_wildcard, matching_names, only_lock_name
from .output import echo_guess
from .parsing import (
    parse_args,
    parse_call,
    parse_header,
    parse_kwargs,
    parse_value,
    parse_word,
)


class Target(NamedTuple):
    """One lock, or all locks of a task. Then ``key`` has the digest ``*``."""

    key: str

    @property
    def lock_name(self) -> str:
        """The name that the locks of its task have."""
        return lock_name_of(self.key)

    @property
    def is_task(self) -> bool:
        """Whether it stands for all locks of a task."""
        return is_wildcard(self.key)

    def describe(self, which: str = "all locks") -> str:
        """As part of a sentence: ``all locks of shop.report``, or ``shop.report:0d5f8a21``."""
        return f"{which} of {shorten(self.lock_name)}" if self.is_task else short(self.key)


def parse_target(ctx: click.Context, typed: str, arguments: Sequence[str] | None = None) -> Target:
    """The task or lock that the user has named. A command with ``arguments`` also takes a call."""
    key = None if arguments is None else _call_key(ctx, typed, arguments)
    key = key or key_or_wildcard(ctx.obj.app, typed)
    if is_queued_key(key) and ctx.command.name != "resume":  # a program may have paused such a key
        its_lock = short(key).removeprefix("queued:")
        fact = f"{short(key)} is the reservation of a queued call"
        raise click.UsageError(escape(f"{fact}. Pass its lock instead: {its_lock}"))
    return Target(key)


class _Call(NamedTuple):
    """A call as the user has typed it. ``task`` is ``None`` for ``lock(app, lock_name, *args)``."""

    app: Any
    lock_name: str
    task: Any
    args: Sequence[Any]
    kwargs: dict[str, Any]
    headers: dict[str, str]

    @property
    def fields(self) -> list[str]:
        """The names such as ``order.sku`` in the task's options. They count as keywords here."""
        return self.task._singleton_declared_options.fields if self.task else []

    @property
    def accepted(self) -> str:
        """The names that the user can pass, for an error message."""
        parameters = self.task._singleton_declared_options.signature.parameters
        return ", ".join([*parameters, *self.fields]) or "no arguments"


def call_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options that describe a call. The functions below read them from click's context."""
    args = click.option(
        "-a",
        "--args",
        type=parse_args,
        default="[]",
        metavar="JSON",
        help="""Positional arguments of the task, as a JSON array such as '["May"]'.""",
    )
    kwargs = click.option(
        "-k",
        "--kwargs",
        type=parse_kwargs,
        default="{}",
        metavar="JSON",
        help="""Keyword arguments of the task, as a JSON object such as '{"month": "May"}'.""",
    )
    headers = click.option(
        "--header",
        "headers",
        type=parse_header,
        multiple=True,
        metavar="NAME=VALUE",
        help="A message header that is part of the lock key (see lock_headers). Can be repeated.",
    )
    return args(kwargs(headers(command)))


def find_call(
    ctx: click.Context, typed: str, arguments: Sequence[str]
) -> tuple[_Call, LockSnapshot]:
    """The call that the user means, and its lock. Any part of the task's name will do."""
    return _pick_call(_calls(ctx, typed, arguments, any_part=True))


def _call_key(ctx: click.Context, typed: str, arguments: Sequence[str]) -> str | None:
    """The lock key of a call, for a command that changes something; ``None`` without arguments."""
    sources = {ctx.get_parameter_source(option) for option in ("args", "kwargs", "headers")}
    if not (arguments or ParameterSource.COMMANDLINE in sources):
        name, _, _ = parse_call(typed)  # a pasted log line may end in parentheses too
        app = ctx.obj.app
        if name == typed or not matching_names(app, name, TaskPauses(app).lock_names()):
            return None
    call, found = _pick_call(_calls(ctx, typed, arguments, any_part=False))
    words = [*arguments, *parse_call(typed)[1]] if call.fields else arguments
    for word in (word for word in words if word in call.args and call.task):
        name, is_named, _ = str(word).partition("=")
        parameter = name.partition(".")[0] if call.fields else name
        if is_named and parameter.isidentifier():  # probably misspelt, and so the wrong lock
            fact = f"{call.task.name} takes {call.accepted}, not {name}"
            raise click.UsageError(escape(f"{fact}. If {word} is a value, pass it with --args"))
    return found.key


def _calls(ctx: click.Context, typed: str, arguments: Sequence[str], any_part: bool) -> list[_Call]:
    """What the user may mean: one task's call, or each way to take a lock of that name."""
    app = ctx.obj.app
    args = ctx.params["args"]
    kwargs = ctx.params["kwargs"]
    tasks = {task.name: task for task in tasks_that_lock(app)}
    if typed not in tasks:
        typed, inner_args, inner_kwargs = parse_call(typed)
        args = [*inner_args, *args]
        kwargs = {**inner_kwargs, **kwargs}
    in_use = () if typed in tasks else TaskPauses(app).lock_names()
    meant = matching_names(app, typed, in_use, any_part)
    lock_name = only_lock_name(typed, meant)
    if lock_name is None:
        raise click.UsageError(
            with_details(
                f"{typed} is neither a singleton task of this app nor the name of a lock in use",
                f"Singleton tasks: {', '.join(tasks) or 'none'}",
            )
        )
    echo_guess(ctx, typed, ", ".join(meant))
    named = [tasks[name] for name in meant if name in tasks]
    sharing = [task for task in tasks.values() if task._singleton_options.lock_name == lock_name]
    headers = dict(ctx.params["headers"])
    calls = [
        _Call(app, lock_name, task, args, kwargs, headers) for task in named or [*sharing, None]
    ]
    return [_with_arguments(call, arguments) for call in calls]


def _with_arguments(call: _Call, arguments: Sequence[str]) -> _Call:
    """The call with the command line's ``arguments`` added.

    ``month=May`` is a keyword argument if the task accepts that name, and else a positional one.
    """
    positional = []
    named = {}
    parameters = call.task._singleton_declared_options.signature.parameters if call.task else {}
    takes_any = _takes_any_keyword(parameters)
    for argument in arguments:
        name, is_named, value = argument.partition("=")
        name = name.strip()
        is_extra_keyword = takes_any and name.isidentifier()
        is_accepted = name in parameters or name in call.fields or is_extra_keyword
        if is_named and is_accepted:
            named[name] = parse_word(value.strip())
        else:
            positional.append(parse_word(argument))
    return call._replace(args=[*call.args, *positional], kwargs=call.kwargs | named)


def _pick_call(calls: Sequence[_Call]) -> tuple[_Call, LockSnapshot]:
    """The first of these calls whose lock is in use, or else the first that has a lock key."""
    found = []
    errors = []
    for call in calls:
        try:
            status = lock_snapshot(Locks(call.app), _key(call))
        except click.UsageError as error:
            errors.append(error)
            continue
        for queued in queued_calls(call.app, status)[:1]:  # it stands for the holder
            status = status._replace(holder=queued.holder, seats=queued.seats)
        found.append((call, status))
    if not found:
        raise errors[0]
    return max(found, key=lambda pair: _likelihood(pair[1]))


def _likelihood(status: LockSnapshot) -> tuple[bool, ...]:
    """Signs that the user means this lock, the strongest first."""
    has_override = any(not override.is_of_task for override in status.overrides)
    return bool(status.holder), status.is_in_use, has_override, bool(status.pause)


def _shown(call: _Call) -> str:
    """The arguments of a call. Several keep their names, or they would be pasted out of order."""
    values = [*call.args, *call.kwargs.values()]
    if len(values) == 1:
        return repr(values[0])
    named = [f"{name}={value!r}" for name, value in call.kwargs.items()]
    return ", ".join([*map(repr, call.args), *named])


def _key(call: _Call) -> str:
    """The lock key of a call, in which the user may omit arguments outside ``lock_args``."""
    app, lock_name, task, args, kwargs, headers = call
    if task is None:
        if kwargs:
            raise click.UsageError(f"The lock {escape(lock_name)} takes only positional arguments")
        try:
            return _key_with_headers(lock(app, lock_name, *args), headers)
        except KeyDerivationError as error:
            raise click.UsageError(str(error)) from error
    options = task._singleton_declared_options
    parameters = options.signature.parameters
    names = options.effective_lock_args
    if isinstance(names, tuple):
        # Just as many values as lock_args has names: take them for those, unless they are a call.
        may_be_call = len(args) >= len(parameters)
        if {*names} & {*call.fields}:
            may_be_call = any(isinstance(value, dict) for value in args)
        if len(args) == len(names) and not may_be_call and not kwargs:
            kwargs = dict(zip(names, args, strict=True))
            args = ()
        # Pass None for omitted parameters that the signature requires and the key ignores.
        required = [
            name for name, parameter in parameters.items() if parameter.default is parameter.empty
        ]
        left_out = {*required} - {*list(parameters)[: len(args)], *kwargs, *names}
        variadic = {n for n, parameter in parameters.items() if parameter.kind in _SEVERAL}
        kwargs = {**dict.fromkeys(left_out - variadic), **kwargs}
    if not _takes_any_keyword(parameters):  # otherwise a keyword stands for its field as it is
        kwargs = _with_fields_inside(kwargs, call.fields)
    try:
        return _key_with_headers(task.lock(*args, **kwargs), headers)
    except (TypeError, KeyDerivationError) as error:
        raise click.UsageError(f"{error}. {task.name} takes {call.accepted}") from error


def _takes_any_keyword(parameters: Mapping[str, Parameter]) -> bool:
    return any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values())


def _with_fields_inside(kwargs: dict[str, Any], fields: Sequence[str]) -> dict[str, Any]:
    """The keywords with ``order={"sku": "tv"}`` in place of ``order.sku="tv"``."""
    arguments = deepcopy(kwargs)
    for name in kwargs.keys() & fields:
        *path, field = name.split(".")
        parent = arguments
        for part in path:
            if not isinstance(parent.get(part), dict):
                parent[part] = {}
            parent = parent[part]
        parent[field] = arguments.pop(name)
    return arguments


def _key_with_headers(found: Lock, headers: dict[str, str]) -> str:
    try:
        found = found.with_headers(headers)
    except ConfigurationError as error:
        name = shorten(found._options.lock_name)
        names = found._options.lock_headers
        options = " ".join(f"--header {header}=VALUE" for header in names)
        text = f"The lock {name} depends on message headers. Pass these, and no others: {options}"
        if not names:
            text = f"No header is part of the lock {name}. Remove --header"
        raise click.UsageError(escape(text)) from error
    return found.key


_SEVERAL = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


def similar_lock_hints(call: _Call) -> Iterator[str]:
    """Hints for a call whose lock is free: held locks of its task that the user may have meant."""
    name = call.lock_name
    locks = Locks(call.app)
    for other in _alternative_calls(call):
        try:
            status = locks.status(_key(other))
        except click.UsageError:
            continue
        if status.holder:
            ownership = describe_ownership(status.holder)
            yield f"Did you mean {_shown(other)}? {short(status.key)} is {ownership}"
            return
    held = [
        candidate for candidate in locks if candidate.holder and lock_name_of(candidate.key) == name
    ]
    if held:
        count = (
            f"{plural(len(held), 'lock')} of {shorten(name)} {'is' if len(held) == 1 else 'are'}"
        )
        show = singleton_command("list", "--args", "--task", name)
        yield lines(f"{count} held for other arguments", remedy("To see the arguments", show))


def _alternative_calls(call: _Call) -> Iterator[_Call]:
    """Other calls that the user may have meant by the same input.

    A single list, dict or ``a,b`` may stand for all arguments.
    """
    args = call.args
    if len(args) == 1 and isinstance(args[0], list):
        yield call._replace(args=args[0])
    if len(args) == 1 and isinstance(args[0], dict):
        yield call._replace(args=(), kwargs=args[0])
    if len(args) == 1 and isinstance(args[0], str) and "," in args[0]:
        yield call._replace(args=[parse_value(part.strip()) for part in args[0].split(",")])
