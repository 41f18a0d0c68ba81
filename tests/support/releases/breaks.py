"""What programs that were written for an earlier release find in this one; see ``surface.py``."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterable, Iterator, Mapping
from inspect import Parameter
from typing import NamedTuple

from celery import Task

_CALLABLE = re.compile(r"([\w.]+)(\(.*\))")
_VALUE = re.compile(r"(.+?): (.*)")


class Fact(NamedTuple):
    """One line of a record.

    Attributes:
        name: What it is about.
        call: The parameters, if it can be called.
        value: What is always the same, if that is recorded.
    """

    name: str
    call: str = ""
    value: str = ""

    @classmethod
    def of(cls, line: str) -> Fact:
        """Read a line."""
        if found := _CALLABLE.fullmatch(line):
            return cls(found[1], call=found[2])
        if found := _VALUE.fullmatch(line):
            return cls(found[1], value=found[2])
        return cls(line)


def breaks(before: Iterable[str], now: Iterable[str]) -> list[str]:
    """What held before, and holds no more: one line for each break, none for what is new."""
    now = set(now)
    known = {Fact.of(line).name: Fact.of(line) for line in sorted(now, key=len)}
    gone = [Fact.of(line) for line in before if line not in now]
    # Of these, nothing that they have is reported beside them.
    whole = {
        fact.name for fact in gone if fact.name not in known or _is_hidden_by_error(fact, known)
    }
    reasons = [
        (_is_hidden_by_error(fact, known), why)
        for fact in gone
        if not any(_is_part(fact.name, of=name) for name in whole)
        if fact.value not in whole  # another name for the same
        for why in _why(fact, known.get(fact.name))
    ]
    return [*dict.fromkeys(why for _, why in sorted(reasons))]


def _is_hidden_by_error(fact: Fact, known: Mapping[str, Fact]) -> bool:
    """Whether an error stands for all that begins like this; its reason is often another break."""
    return not fact.value and fact.name in known and known[fact.name].value != ""


def _is_part(name: str, of: str) -> bool:
    """Whether it goes without saying that this is gone, once the other is."""
    return name.startswith(of) and name[len(of) : len(of) + 1] in (".", " ", "=", ",")


def _why(fact: Fact, now: Fact | None) -> Iterator[str]:
    if now is None:
        yield f"{fact.name}: gone"
    elif fact.call and not now.call:
        yield f"{fact.name}{fact.call}: cannot be called any more"
    elif fact.call:
        reasons = [*_refused(_parameters(fact.call), _parameters(now.call))]
        if reasons:
            yield f"{fact.name}{fact.call}: {'; '.join(reasons)}"
    elif now.call:
        yield f"{fact.name}: has to be called now"
    elif fact.value:
        yield f"{fact.name}: was {fact.value}, is {now.value}"
    else:
        yield f"{fact.name}: {now.value}"


def _parameters(call: str) -> list[Parameter]:
    function = eval(f"lambda {call[1:-1]}: 0", {"inf": float("inf")})
    return [*inspect.signature(function).parameters.values()]


#: The parameters of the two methods that once ended in ``*rest``, as Celery has them.
_OF_CELERY = [list(inspect.signature(method).parameters)[1:] for method in (Task.apply, Task.retry)]


def _refused(before: list[Parameter], now: list[Parameter]) -> Iterator[str]:
    """Why calls that the first parameters take are refused by the others, or mean another thing."""
    kinds = {param.kind for param in before} & {param.kind for param in now}
    named = {param.name: param for param in now}
    for param in before:
        found = named.get(param.name)
        is_any = param.kind in (param.VAR_POSITIONAL, param.VAR_KEYWORD)
        if param.name == "rest" and list(named) in _OF_CELERY:
            continue  # it was passed on to Celery's method, whose parameters now all have names
        if is_any and param.kind not in kinds:
            yield f"takes no {'*' if param.kind == param.VAR_POSITIONAL else '**'}{param.name}"
        elif is_any or (found is None and param.VAR_KEYWORD in kinds):
            continue  # it passes on what it does not name
        elif found is None or found.kind in (param.VAR_POSITIONAL, param.VAR_KEYWORD):
            yield f"takes no {param.name}"
        elif found.default is param.empty and param.default is not param.empty:
            yield f"needs {param.name}"
        elif param.default not in (param.empty, found.default):
            yield f"{param.name} is {found.default!r} by default"
    known = {param.name for param in before}
    for param in now:
        is_needed = param.default is param.empty and param.kind < param.VAR_KEYWORD
        if param.name not in known and is_needed and param.kind != param.VAR_POSITIONAL:
            yield f"needs {param.name}"
    order = [param.name for param in before if param.kind <= param.POSITIONAL_OR_KEYWORD]
    places = [param.name for param in now if param.kind <= param.POSITIONAL_OR_KEYWORD]
    if set(order) <= set(named) and places[: len(order)] != order:
        yield f"by position, takes {', '.join(places) or 'nothing'}"
