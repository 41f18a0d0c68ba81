"""Derives the lock key of a call from its arguments and headers. Nothing here does any I/O.

Two calls have the same key exactly if Celery's JSON serializer makes the same message of them,
apart from how they spell an id. ``is_typed`` asks for the key that tells even those apart: see
``canonical``. A call that does not fit its signature has a key, too. Its surplus arguments count
under the names ``*`` and ``**``, which no parameter can have.

With ``lock_headers``, the digest is made a second time, from the first one and those headers.

The result is as final as the format of a key, which ``keys`` describes.
"""

from __future__ import annotations

import traceback
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Union
from uuid import UUID

from ..errors import KeyDerivationError
from .binding import BoundCall, Parameters
from .canonical import (
    LEAVES,
    TOO_LONG,
    NoCanonicalFormError,
    canonical,
    encode,
    text_form,
    type_name,
    typed,
)
from .keys import key_digest, lock_key, name_and_digest

#: The values that count: by parameter name, or in the order named by ``lock_args``.
CountedValues = Union[Mapping[str, Any], Sequence[Any]]
LockArgs = Union[None, Sequence[str], Callable[..., Any]]


def call_key(
    prefix: str,
    lock_name: str,
    task_name: str,
    parameters: Parameters,
    lock_args: LockArgs,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    is_typed: bool = False,
) -> str:
    """The lock key of one call of a task.

    Args:
        prefix: Key prefix of the app.
        lock_name: The name of the lock. Tasks with the same name share their locks.
        task_name: For error messages only.
        parameters: The parameters of the body, without a bound ``self``.
        lock_args: Which arguments count: ``None`` for all, names such as ``"order"`` and
            ``"order.sku"``, or a callable that returns one value, or a tuple of several. The
            callable gets the call's arguments with defaults filled in, by position where possible.
            If they do not fit the signature, it gets them as they are.
        args: Positional arguments of the call.
        kwargs: Keyword arguments of the call.
        is_typed: Whether to derive the key as releases up to 0.6 did.

    Raises:
        KeyDerivationError: An argument has no canonical form, or it is not certain which argument
            ``lock_args`` names.
    """
    values = counted_values(task_name, parameters, lock_args, args, kwargs, is_typed)
    return values_key(prefix, lock_name, task_name, parameters, values)


def values_key(
    prefix: str, lock_name: str, task_name: str, parameters: Parameters, values: CountedValues
) -> str:
    """As :func:`call_key`, for values that have been chosen already."""
    try:
        return lock_key(prefix, lock_name, values)
    except ValueError:  # an integer has too many digits; it is not known in which argument
        argument = ", ".join(parameters.names)
        raise KeyDerivationError(task_name, argument, TOO_LONG) from None


def counted_values(
    task_name: str,
    parameters: Parameters,
    lock_args: LockArgs,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    is_typed: bool = False,
) -> CountedValues:
    """The canonical forms of the values that go into the lock key."""
    are_all_positional = len(args) == parameters.arity and not kwargs
    do_all_count = lock_args is None or lock_args == parameters.names
    if are_all_positional and do_all_count and not is_typed:
        forms = _leaf_forms(zip(parameters.names, args))  # noqa: B905
        if forms is not None:
            return forms if lock_args is None else [*forms.values()]
    bound = parameters.bind(args, kwargs)
    may_be_leaves = lock_args is None and bound.fits and not is_typed
    if may_be_leaves and (forms := _leaf_forms(bound.arguments.items())):
        return forms
    arguments = _BoundArguments(task_name, parameters, bound, args, kwargs, is_typed)
    return arguments.counted_values(lock_args)


def _leaf_forms(arguments: Iterable[tuple[str, Any]]) -> dict[str, Any] | None:
    """A shortcut for most calls: the forms by name, if all are strings, numbers or the like."""
    forms = {}
    for name, value in arguments:
        if type(value) not in LEAVES:
            return None
        forms[name] = text_form(value) if type(value) is str else value
    return forms


def key_with_headers(key: str, headers: Mapping[str, Any]) -> str:
    """The lock key of a call whose arguments give ``key``, if these headers count too.

    Without any, that is ``key`` itself. Headers are hashed separately, so that a worker can add
    them to a key which only the caller was able to derive.

    Raises:
        KeyDerivationError: A header has no canonical form.
    """
    if not headers:
        return key
    name, digest = name_and_digest(key)
    try:
        # lock_key() gets a string here, and otherwise a list or a dict. So a key with headers
        # never equals one without.
        text = encode([digest, {header: _canonical_header(headers[header]) for header in headers}])
    except (NoCanonicalFormError, RecursionError, ValueError):
        reason = f"has a value for {' or '.join(headers)} that JSON cannot serialize"
        raise KeyDerivationError(name, "headers", reason) from None
    prefix, _, _ = key.partition("{")
    return lock_key(prefix, name, text)


def _canonical_header(value: Any) -> Any:
    """The canonical form of a header's value.

    Bytes, UUIDs and integers count as their text, because libraries, brokers and command lines
    convert between those.
    """
    if isinstance(value, bytes):
        return value.decode("utf-8", "surrogateescape")
    if isinstance(value, UUID):
        return str(value)
    form = canonical(value, is_typed=True)
    if isinstance(form, int):
        return encode(form)
    return form


def call_digest(
    task_name: str,
    parameters: Parameters,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    is_typed: bool = False,
) -> str:
    """A digest of a call: of its task and all arguments, even if ``lock_args`` leaves some out.

    Raises:
        KeyDerivationError: An argument has no canonical form.
    """
    # The digest in the lock key of a task that sets neither lock_name nor lock_args. The key prefix
    # is no part of the digest, so it can be empty.
    key = call_key(
        prefix="",
        lock_name=task_name,
        task_name=task_name,
        parameters=parameters,
        lock_args=None,
        args=args,
        kwargs=kwargs,
        is_typed=is_typed,
    )
    return key_digest(key)


class _BoundArguments:
    """The arguments of one call, by the names of their parameters."""

    def __init__(
        self,
        task_name: str,
        parameters: Parameters,
        bound: BoundCall,
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        is_typed: bool,
    ) -> None:
        self._task_name = task_name
        self._parameters = parameters
        self._args = args
        self._kwargs = kwargs
        self._bound = bound
        self._is_typed = is_typed

    def counted_values(self, lock_args: LockArgs) -> CountedValues:
        """The canonical forms of the values that go into the lock key, as ``lock_args`` chooses."""
        if lock_args is None:
            return self._all_values()
        if callable(lock_args):
            return [
                self._canonical_form("lock_args(...)", value)
                for value in self._call_lock_args(lock_args)
            ]
        return [self._canonical_form(name, self._value_of(name)) for name in lock_args]

    def _all_values(self) -> dict[str, Any]:
        """The canonical forms of all arguments, by name. Surplus ones go under ``*`` and ``**``."""
        arguments = self._bound.arguments
        values = {name: self._canonical_form(name, value) for name, value in arguments.items()}
        if self._bound.more_args:
            values["*"] = [self._canonical_form("*", value) for value in self._bound.more_args]
        if self._bound.more_kwargs:
            values["**"] = {
                name: self._canonical_form(f"**{name}", value)
                for name, value in self._bound.more_kwargs.items()
            }
        return values

    def _canonical_form(self, argument: str, value: Any) -> Any:
        """The canonical form of an argument's value. An error names ``argument``, not the value."""
        try:
            return canonical(value, self._is_typed)
        except NoCanonicalFormError as error:
            if self._parameters.is_default(argument, self._args, self._kwargs):
                # For example, a sentinel object. It is never sent, so one form for all will do.
                return typed("default", None)
            reason = str(error)
        except RecursionError:
            reason = "contains itself, or is nested too deeply"
        except Exception as error:  # noqa: BLE001 -- the user's; its text may quote the value
            reason = f"contains a value whose conversion for the lock key raised {type_name(error)}"
        raise KeyDerivationError(self._task_name, argument, reason)

    def _value_of(self, name: str) -> Any:
        """The value that this call has for a name in ``lock_args``: an argument, or its field."""
        if "." not in name or name in self._kwargs:  # with **kwargs, a keyword can have a dot
            return self._argument(name, listed_as=name)
        parameter, *fields = name.split(".")
        value = self._argument(parameter, listed_as=name)
        for field in fields:
            value = self._field(value, field, listed_as=name)
        return value

    def _field(self, parent: Any, field: str, listed_as: str) -> Any:
        """A key of a mapping, or an attribute of any other object."""
        problem = f"the {type(parent).__name__} in this call has no field {field!r}"
        try:
            if not isinstance(parent, Mapping):
                return getattr(parent, field)
            if field in parent:  # asked first, because a defaultdict would make one up
                return parent[field]
        except AttributeError:
            pass
        except Exception as error:  # noqa: BLE001 -- a property; its text may quote the value
            problem = f"reading {field!r} raised {type_name(error)}"
        raise KeyDerivationError(
            self._task_name,
            listed_as,
            f"is listed in lock_args, but {problem}. Pass it under that name, because a field is "
            "read as it is sent, without the defaults and aliases of a model",
        )

    def _argument(self, name: str, listed_as: str) -> Any:
        """The argument of that name. An error names ``listed_as``, which may be its field."""
        if name in self._kwargs and self._parameters.takes_by_name(name):
            return self._kwargs[name]
        if not self._bound.fits and self._args and self._parameters.takes_by_position(name):
            # A decorator may add or consume arguments on the way to the body, and shift the others.
            raise KeyDerivationError(
                self._task_name,
                listed_as,
                "is listed in lock_args, but the call does not match the task's signature, so the "
                "argument's position is unknown. Pass it by keyword, or use a callable as "
                "lock_args",
            )
        arguments = self._bound.arguments
        if name in arguments:
            return arguments[name]
        captured = self._parameters.captured(self._bound)  # what the signature's **kwargs got
        if name in captured:
            return captured[name]
        raise KeyDerivationError(
            self._task_name, listed_as, "is listed in lock_args, but is missing from the call"
        )

    def _call_lock_args(self, lock_args: Callable[..., Any]) -> tuple[Any, ...]:
        """Call the user's ``lock_args`` with the arguments, and return its values as a tuple."""
        args, kwargs = self._parameters.for_callable(self._args, self._kwargs)
        try:
            chosen = lock_args(*args, **kwargs)
        except Exception as error:  # noqa: BLE001 -- it is the user's code
            # Leave out the error itself, because its message may quote an argument. Name the line
            # in the user's callable, even if a library that it calls has raised the error. A
            # builtin has no line.
            user_frames = traceback.extract_tb(error.__traceback__)[1:]  # the first is ours
            how = f"raised {type_name(error)}"
            if user_frames:
                how += f" at {user_frames[0].filename}:{user_frames[0].lineno}"
            elif isinstance(error, TypeError):
                how = "does not accept the arguments of this call"
            # Often, the callable expects a pydantic model, but gets the dict that is sent.
            types = [type(value).__name__ for value in args]
            types += [f"{name}={type(value).__name__}" for name, value in kwargs.items()]
            how += f". It was called with ({', '.join(types)})"
            raise KeyDerivationError(self._task_name, "lock_args(...)", how) from None
        return chosen if isinstance(chosen, tuple) else (chosen,)
