"""Which parameter of a task gets which argument of a call. Pure.

A signature may not say what callers really have to pass. A decorator with ``functools.wraps``, or
a ``__call__`` of the user, can add or consume arguments on the way to the body. So a call that does
not fit its signature is bound, too. Missing arguments stay missing, and surplus ones are collected
separately.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

_P = inspect.Parameter
_NOTHING: Mapping[str, Any] = {}


@dataclass(slots=True)
class BoundCall:
    """The arguments of one call.

    Attributes:
        arguments: By the names of their parameters, defaults filled in.
        fits: Whether the call fits the signature.
        more_args: Positional arguments that no parameter takes.
        more_kwargs: Keyword arguments that no parameter takes.
    """

    arguments: dict[str, Any]
    fits: bool
    more_args: Sequence[Any]
    more_kwargs: Mapping[str, Any]


class Parameters:
    """A signature, taken apart once so that each call is bound fast.

    ``Signature.bind`` would cost more than all the rest of a key, and differs between versions
    of Python where a keyword has the name of a positional-only parameter.
    """

    def __init__(self, signature: inspect.Signature) -> None:
        self.signature = signature
        parameters = signature.parameters.values()
        self._positional = [
            parameter.name for parameter in parameters if parameter.kind <= _P.POSITIONAL_OR_KEYWORD
        ]
        self._by_name = {
            parameter.name
            for parameter in parameters
            if parameter.kind in (_P.POSITIONAL_OR_KEYWORD, _P.KEYWORD_ONLY)
        }
        self.defaults = {
            parameter.name: parameter.default
            for parameter in parameters
            if parameter.default is not _P.empty
        }
        variadic = {parameter.kind: parameter.name for parameter in parameters}
        self._var_args = variadic.get(_P.VAR_POSITIONAL)
        self._var_kwargs = variadic.get(_P.VAR_KEYWORD)
        self.is_variadic = bool(self._var_args or self._var_kwargs)
        self._count = len(self._by_name.union(self._positional))
        self.names = tuple(signature.parameters)
        #: How many positional arguments give each parameter a value; ``None`` if no number does.
        self.arity = len(self.names) if len(self.names) == len(self._positional) else None

    def bind(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> BoundCall:
        """Bind a call, whether it fits or not."""
        if not self.is_variadic and len(args) <= len(self._positional):
            given = dict(zip(self._positional, args, strict=False))
            # The call fits if no parameter is missing, unknown or given twice.
            arguments = {**self.defaults, **given, **kwargs}
            keywords_fit = True
            if kwargs:
                keywords_fit = kwargs.keys() <= self._by_name and given.keys().isdisjoint(kwargs)
            if keywords_fit and len(arguments) == self._count:
                return BoundCall(arguments, True, (), _NOTHING)
        return self._bind_what_fits(args, kwargs)

    def takes_by_name(self, name: str) -> bool:
        """Whether the parameter of that name can be given by keyword."""
        return name in self._by_name

    def takes_by_position(self, name: str) -> bool:
        """Whether the parameter of that name can be given by position."""
        return name in self._positional or name == self._var_args

    def is_default(self, name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
        """Whether a call leaves out the parameter of that name, so that it gets its default."""
        if name in kwargs and name in self._by_name:
            return False
        return name in self.defaults and name not in self._positional[: len(args)]

    def captured(self, bound: BoundCall) -> Mapping[str, Any]:
        """What the parameter ``**kwargs`` of the signature got, if there is one."""
        captured: Mapping[str, Any] = bound.arguments.get(self._var_kwargs or "", {})
        return captured

    def for_callable(
        self, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> tuple[Sequence[Any], Mapping[str, Any]]:
        """The arguments of a call, as an option that is a callable gets them.

        Defaults are filled in, and all go by position where possible. If the call does not fit the
        signature, they stay as they are.
        """
        bound = self.bind(args, kwargs)
        if not bound.fits:
            return args, kwargs
        filled_in = inspect.BoundArguments(self.signature, bound.arguments)
        return filled_in.args, filled_in.kwargs

    def is_in_dicts(self, field: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
        """Whether only plain dicts lead to a field such as ``order.sku``, or it is a keyword.

        If so, it is found in the same place after the call has been sent.
        """
        if field in kwargs:
            return True
        value: Any = self.bind(args, kwargs).arguments
        for name in field.split("."):
            if type(value) is not dict or name not in value:
                return False
            value = value[name]
        return True

    def _bind_what_fits(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> BoundCall:
        """Bind any call, even one with missing or surplus arguments: the slow path of ``bind``."""
        given = dict(zip(self._positional, args, strict=False))
        by_name = {name: value for name, value in kwargs.items() if name in self._by_name}
        if not given.keys().isdisjoint(by_name):
            # A parameter is given by position and by keyword. Either could be meant.
            return BoundCall({}, False, args, kwargs)
        arguments = {**self.defaults, **given, **by_name}
        fits = len(arguments) == self._count
        more_args: Sequence[Any] = tuple(args[len(self._positional) :])
        more_kwargs = {name: value for name, value in kwargs.items() if name not in by_name}
        if self._var_args:
            arguments[self._var_args] = more_args
            more_args = ()
        if self._var_kwargs:
            arguments[self._var_kwargs] = more_kwargs
            more_kwargs = {}
        fits = fits and not more_args and not more_kwargs
        return BoundCall(arguments, fits, more_args, more_kwargs)
