"""What programs that were written for an earlier release find in this one; see ``surface.py``."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterable, Iterator, Mapping
from inspect import Parameter
from typing import NamedTuple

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


def _refused(before: list[Parameter], now: list[Parameter]) -> Iterator[str]:
    """Why calls that the first parameters take are refused by the others, or mean another thing."""
    kinds = {each.kind for each in before} & {each.kind for each in now}
    named = {each.name: each for each in now}
    for each in before:
        found = named.get(each.name)
        is_any = each.kind in (each.VAR_POSITIONAL, each.VAR_KEYWORD)
        if is_any and each.kind not in kinds:
            yield f"takes no {'*' if each.kind == each.VAR_POSITIONAL else '**'}{each.name}"
        elif is_any or (found is None and each.VAR_KEYWORD in kinds):
            continue  # it passes on what it does not name
        elif found is None or found.kind in (each.VAR_POSITIONAL, each.VAR_KEYWORD):
            yield f"takes no {each.name}"
        elif found.default is each.empty and each.default is not each.empty:
            yield f"needs {each.name}"
        elif each.default not in (each.empty, found.default):
            yield f"{each.name} is {found.default!r} by default"
    known = {each.name for each in before}
    for each in now:
        is_needed = each.default is each.empty and each.kind < each.VAR_KEYWORD
        if each.name not in known and is_needed and each.kind != each.VAR_POSITIONAL:
            yield f"needs {each.name}"
    order = [each.name for each in before if each.kind <= each.POSITIONAL_OR_KEYWORD]
    places = [each.name for each in now if each.kind <= each.POSITIONAL_OR_KEYWORD]
    if set(order) <= set(named) and places[: len(order)] != order:
        yield f"by position, takes {', '.join(places) or 'nothing'}"
