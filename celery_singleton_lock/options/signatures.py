"""The parameters of a task's body, and whether an option that is a callable fits them."""

from __future__ import annotations

import copy
import inspect
from collections.abc import Callable, Sequence
from functools import partialmethod
from typing import Any

from ..errors import ConfigurationError
from ..locking.binding import Parameters
from ..text.loggers import get_logger

logger = get_logger(__name__)

_ANY = inspect.Signature(
    [
        inspect.Parameter("args", inspect.Parameter.VAR_POSITIONAL),
        inspect.Parameter("kwargs", inspect.Parameter.VAR_KEYWORD),
    ]
)


def body_signature(task_class: Any) -> inspect.Signature:
    """The body's signature without ``self``; ``(*args, **kwargs)`` if it cannot be inspected."""
    try:
        return _declared_signature(task_class)
    except (TypeError, ValueError):  # a built-in function, a property, a wrapper around itself
        return _ANY


def _declared_signature(task_class: Any) -> inspect.Signature:
    """Inspect the task's ``run``: its signature without ``self``, with mutable defaults copied."""
    run = inspect.getattr_static(task_class, "run")
    if isinstance(run, partialmethod):
        bound = run.__get__(object(), task_class)  # to a dummy, so that self is left out
        return inspect.signature(bound)
    function = getattr(run, "__func__", run)
    signature = inspect.signature(function)
    parameters = list(signature.parameters.values())
    if not isinstance(run, staticmethod) and _takes_self(function, parameters):
        del parameters[0]
    return signature.replace(parameters=[_with_own_default(parameter) for parameter in parameters])


def _takes_self(function: Any, parameters: Sequence[inspect.Parameter]) -> bool:
    """Whether the first of ``parameters`` receives the task instance.

    ``parameters`` belong to the innermost function. ``function`` may be a decorator's wrapper
    around it, with other parameters.
    """
    outer_parameters = inspect.signature(function, follow_wrapped=False).parameters.values()
    first = next(iter(outer_parameters), None)
    if not parameters:
        return False
    if first is None:
        return True
    # A wrapper(task, ...) might keep the task to itself, while a wrapper(*args) passes it on.
    is_passed_on = first.kind is first.VAR_POSITIONAL
    return is_passed_on or parameters[0].name in (first.name, "self")


def _with_own_default(parameter: inspect.Parameter) -> inspect.Parameter:
    """The parameter with a copy of its default, which the body cannot mutate.

    Lock keys are made with the default: if a body changed it, later calls would have other keys.
    """
    if not isinstance(parameter.default, (list, dict, set)):
        return parameter  # a sentinel has to stay the object with which lock_args compares
    try:
        return parameter.replace(default=copy.deepcopy(parameter.default))
    except Exception as error:  # noqa: BLE001 -- it calls the user's code
        logger.debug("Could not copy the default of %s: %s", parameter.name, type(error).__name__)
        return parameter  # what cannot be copied has no canonical form either


def first_name(body: inspect.Signature) -> str:
    """The first parameter that ``lock_args`` could name, for an example; empty if there is none."""
    parameters = body.parameters.values()
    return next((p.name for p in parameters if p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)), "")


def check_takes_no_self(value: Any, origin: str, what: str) -> None:
    """Raise if a callable option is written as a method. ``what`` names what it is called with."""
    try:
        first = next(iter(inspect.signature(value).parameters), None)
    except ValueError:  # some built-in functions have no signature
        return
    if first == "self":
        raise ConfigurationError(
            f"{origin} is called with {what} only. Remove its 'self' parameter"
        )


def check_takes_arguments(
    function: Callable[..., Any], origin: str, body: inspect.Signature
) -> None:
    """Raise if the callable cannot take the arguments of the task's calls."""
    check_takes_no_self(function, origin, "the call's arguments")
    if inspect.iscoroutinefunction(function):
        raise ConfigurationError(
            f"{origin} is an async function, but it is never awaited. Use a regular function"
        )
    try:
        signature = inspect.signature(function)
    except ValueError:  # some built-in functions have no signature
        return
    parameters = body.parameters.values()
    # Simulate a call in which each value is the name of its parameter, to see where it lands.
    args = [
        parameter.name
        for parameter in parameters
        if parameter.kind in (parameter.POSITIONAL_ONLY, parameter.POSITIONAL_OR_KEYWORD)
    ]
    kwargs = {
        parameter.name: parameter.name
        for parameter in parameters
        if parameter.kind is parameter.KEYWORD_ONLY
    }
    # A task with *args or **kwargs may get more arguments than these, so allow missing ones.
    bind = signature.bind_partial if Parameters(body).is_variadic else signature.bind
    try:
        bound = bind(*args, **kwargs).arguments
        # The values go by position, whatever the callable's parameters are named.
        for name, value in bound.items():
            if isinstance(value, str) and name != value and name in (*args, *kwargs):
                raise TypeError(f"its parameter {name} would receive the task's argument {value}")
    except TypeError as error:
        bare = [
            parameter.replace(annotation=parameter.empty, default=parameter.empty)
            for parameter in parameters
        ]
        raise ConfigurationError(
            f"{origin} is called with all of the task's arguments, but cannot accept them: "
            f"{error}. Give it the parameters {inspect.Signature(bare)}"
        ) from None
