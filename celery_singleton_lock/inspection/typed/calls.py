"""Finds the lock of a call that somebody has typed, such as ``sync 17`` or ``sync(account=17)``."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping, Sequence
from copy import deepcopy
from inspect import Parameter
from typing import Any, NamedTuple

from ...app.locked_tasks import tasks_that_lock
from ...app.task_pauses import TaskPauses
from ...errors import ConfigurationError, KeyDerivationError
from ...locking.keys import lock_name_of
from ...manual_lock import Lock, lock
from ...text.escaping import escape, shorten
from .. import Locks
from ..calls import queued_calls
from ..descriptions import describe_ownership, short
from ..layout import lines, plural, remedy, singleton_command, with_details
from ..snapshots import LockSnapshot, lock_snapshot
from . import InputError
from .names import describe_guess, matching_names, only_lock_name
from .parsing import parse_args, parse_call, parse_header, parse_kwargs, parse_value, parse_word


class TypedCall(NamedTuple):
    """The words and options that may name a call.

    Attributes:
        name: A task name or a lock name, or a whole call in Python's syntax.
        words: The words after it.
        args: What ``--args`` says; ``None`` without that option.
        kwargs: The same for ``--kwargs``.
        headers: The name and value in each ``--header``.
    """

    name: str
    words: Sequence[str] = ()
    args: Sequence[Any] | None = None
    kwargs: dict[str, Any] | None = None
    headers: Sequence[tuple[str, str]] = ()

    def has_arguments(self, app: Any) -> bool:
        """Whether this is about one call, and not only a name or a task id."""
        if self.words or self.headers or self.args is not None or self.kwargs is not None:
            return True
        name, _, _ = parse_call(self.name)  # a pasted log line may end in parentheses too
        return name != self.name and bool(matching_names(app, name, TaskPauses(app).lock_names()))


def split_call(text: str) -> TypedCall:
    """Read a text that is not blank as a shell and ``holder`` would: ``sync 17 --header a=b``."""
    if "(" in text.split()[0]:
        return TypedCall(text.strip())
    try:
        name, *rest = shlex.split(text)
    except ValueError:  # a single quotation mark, as in O'Brien
        name, *rest = text.split()
    call = TypedCall(name)
    headers = []
    plain = []
    words = iter(rest)
    for word in words:
        option, _, value = word.partition("=")
        if option == "--header":
            headers.append(parse_header(value or next(words, "")))
        elif option in ("-a", "--args"):
            call = call._replace(args=parse_args(value or next(words, "")))
        elif option in ("-k", "--kwargs"):
            call = call._replace(kwargs=parse_kwargs(value or next(words, "")))
        elif word != "--":
            plain.append(word)
    return call._replace(words=plain, headers=headers)


class Call(NamedTuple):
    """A call with parsed arguments. ``task`` is ``None`` for ``lock(app, lock_name, *args)``."""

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

    @property
    def shown(self) -> str:
        """The arguments. Several keep their names, or they would be pasted out of order."""
        values = [*self.args, *self.kwargs.values()]
        if len(values) == 1:
            return repr(values[0])
        named = [f"{name}={value!r}" for name, value in self.kwargs.items()]
        return ", ".join([*map(repr, self.args), *named])


class FoundCall(NamedTuple):
    """A call and its lock. ``guess`` is the full name, if the user has typed only a part of it."""

    call: Call
    lock: LockSnapshot
    guess: str


def find_call(app: Any, typed: TypedCall, any_part: bool = True) -> FoundCall:
    """The call that the user means. If its lock has no holder, a queued call stands for that.

    A command that changes something passes ``any_part=False``: see :func:`matching_names`.

    Raises:
        InputError: The name is unknown or ambiguous, or the arguments do not fit the task.
    """
    name = typed.name
    args = typed.args or []
    kwargs = typed.kwargs or {}
    tasks = {task.name: task for task in tasks_that_lock(app)}
    if name not in tasks:
        name, inner_args, inner_kwargs = parse_call(name)
        args = [*inner_args, *args]
        kwargs = {**inner_kwargs, **kwargs}
    in_use = () if name in tasks else TaskPauses(app).lock_names()
    meant = matching_names(app, name, in_use, any_part)
    lock_name = only_lock_name(name, meant)
    if lock_name is None:
        raise InputError(
            with_details(
                f"{name} is neither a singleton task of this app nor the name of a lock in use",
                f"Singleton tasks: {', '.join(tasks) or 'none'}",
            )
        )
    named = [tasks[task_name] for task_name in meant if task_name in tasks]
    sharing = [task for task in tasks.values() if task._singleton_options.lock_name == lock_name]
    calls = [
        _with_arguments(Call(app, lock_name, task, args, kwargs, dict(typed.headers)), typed.words)
        for task in named or [*sharing, None]  # each way to take a lock of that name
    ]
    return FoundCall(*_pick_call(calls), guess=describe_guess(name, meant))


def _with_arguments(call: Call, arguments: Sequence[str]) -> Call:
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


def _pick_call(calls: Sequence[Call]) -> tuple[Call, LockSnapshot]:
    """The first of these calls whose lock is in use, or else the first that has a lock key."""
    found = []
    errors = []
    for call in calls:
        try:
            status = lock_snapshot(Locks(call.app), _key(call))
        except InputError as error:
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


def _key(call: Call) -> str:
    """The lock key of a call, in which the user may omit arguments outside ``lock_args``."""
    app, lock_name, task, args, kwargs, headers = call
    if task is None:
        if kwargs:
            raise InputError(f"The lock {escape(lock_name)} takes only positional arguments")
        try:
            return _key_with_headers(lock(app, lock_name, *args), headers)
        except KeyDerivationError as error:
            raise InputError(str(error)) from error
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
        raise InputError(f"{error}. {task.name} takes {call.accepted}") from error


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
        raise InputError(escape(text)) from error
    return found.key


_SEVERAL = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


def similar_lock_hints(call: Call) -> Iterator[str]:
    """Hints for a call whose lock is free: held locks of its task that the user may have meant."""
    name = call.lock_name
    locks = Locks(call.app)
    for other in _alternative_calls(call):
        try:
            status = locks.status(_key(other))
        except InputError:
            continue
        if status.holder:
            ownership = describe_ownership(status.holder)
            yield f"Did you mean {other.shown}? {short(status.key)} is {ownership}"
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


def _alternative_calls(call: Call) -> Iterator[Call]:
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
