"""Finds out what people mean by what they type, or paste out of logs, lists and code.

Nothing here asks the store or a worker. The verbs check what is not certain.
"""

from __future__ import annotations

import ast
import itertools
import json
import re
from collections.abc import Iterable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

import click

from ..inspection.why.task_ids import task_ids
from ..options.limits import LONGEST, read_duration
from ..text.escaping import short_repr, shorten, strip_quotes

_CURLY = str.maketrans("\u2018\u2019\u201c\u201d", "''\"\"")
#: The ``order.sku=`` in a call.
_FIELD_KEYWORD = re.compile(r"[(,]\s*\w+\.[\w.@$-]+\s*=")


def duration(text: str) -> float:
    """Parse a duration into seconds: ``90``, ``10m``, ``1h 30m``, ``2 weeks``."""
    seconds = read_duration(text.lower())
    if seconds is None:
        raise click.BadParameter(
            f"{short_repr(text)} is not a duration. Use a value such as 90s, 10m, 2h or 1d"
        )
    if not seconds:
        raise click.BadParameter(
            f"{short_repr(text)} is too short. Use a duration above zero, such as 90s"
        )
    if seconds > LONGEST:
        raise click.BadParameter(f"{short_repr(text)} is too long. The maximum is 366d")
    return seconds


def parse_task_ids(text: str) -> list[str]:
    """Candidates for the task id in a pasted text. A text with several is a usage error."""
    try:
        return task_ids(text)
    except ValueError as error:
        raise click.UsageError(str(error)) from error


def names_like(text: str, known: Iterable[str]) -> list[str]:
    """The names in ``known`` that the text may mean, by the first of these rules that applies.

    The name itself, whole or shortened; a name that a terminal has cut in the middle; the name in
    other case; the last part, as ``report`` of ``shop.report``; any part.
    """
    known = list(known)
    wanted = strip_quotes(text, strip_punctuation=True)
    if text in known:
        return [text]
    if shortened := [name for name in known if shorten(name) == wanted and name != wanted]:
        return shortened
    start, is_cut, end = wanted.replace("...", "\u2026").partition("\u2026")
    if is_cut and start and end:  # as a narrow terminal shows it
        return [name for name in known if name.startswith(start) and name.endswith(end)]
    same = [name for name in known if name.casefold() == wanted.casefold()]
    part = wanted.replace("\u2026", "...").strip(".").casefold()  # a terminal may have cut an end
    if same or not part:
        return same
    ends = [name for name in known if _has_last_part(name.casefold(), part)]
    return ends or [name for name in known if part in name.casefold()]


def _has_last_part(name: str, part: str) -> bool:
    return name == part or name.endswith((f".{part}", f"@{part}"))


def parse_value(text: str) -> Any:
    """Parse a typed argument as JSON, or as Python like ``Decimal('1.5')``; else keep the text."""
    straight = text.translate(_CURLY)
    for spelled in dict.fromkeys((text, straight)):
        try:
            return json.loads(spelled)
        except (ValueError, RecursionError):
            pass
        try:
            return _evaluated(ast.parse(spelled.strip(), mode="eval").body)
        except (ValueError, SyntaxError, TypeError, ArithmeticError, RecursionError, MemoryError):
            pass
    return text


#: What may be called in an argument, with plain values.
_TYPES = {
    "Decimal": Decimal,
    "UUID": UUID,
    "date": date,
    "datetime": datetime,
    "time": time,
    "timedelta": timedelta,
}
_WORDS = {"null": None, "true": True, "false": False}


def _evaluated(node: ast.expr) -> Any:
    """Evaluate literals and calls of ``_TYPES``, such as ``UUID(...)``; raise for other code."""
    if isinstance(node, (ast.List, ast.Tuple)):
        return [_evaluated(element) for element in node.elts]  # as JSON has it
    if isinstance(node, ast.Dict):
        return {
            _evaluated(name): _evaluated(value)
            for name, value in zip(node.keys, node.values, strict=True)
            if name is not None
        }
    if isinstance(node, ast.Name) and node.id in _WORDS:
        return _WORDS[node.id]
    if isinstance(node, ast.Call) and not node.keywords:
        name = node.func.attr if isinstance(node.func, ast.Attribute) else ast.unparse(node.func)
        if name in _TYPES:
            return _TYPES[name](*map(_evaluated, node.args))
    value = ast.literal_eval(node)
    if value is None or isinstance(value, (str, int, float)):
        str(value)  # raises for 0xfff… if that has too many digits to be shown or sent
        return value
    raise ValueError("no plain data")


def parse_word(word: str) -> Any:
    """Parse an argument that is a word of its own, as :func:`parse_value` does.

    But ids such as ``+15555550100`` or ``1234e56`` stay text, because no number prints like them.
    """
    value = parse_value(word)
    is_number = type(value) in (int, float)
    return word if is_number and str(value) != word.strip() else value


def parse_args(text: str) -> list[Any]:
    """Parse ``--args``: ``["May"]``, ``['May', None]``, ``("May",)``, ``[May]``, or one value."""
    before_kwargs, _, _ = text.rpartition(" {}")  # `list --args` shows empty kwargs after them
    value = parse_value(before_kwargs or text)
    if isinstance(value, list):
        return value
    if isinstance(value, str) and re.fullmatch(r"\s*[\[(].*[\])]\s*", value, re.DOTALL):
        inner = value.strip()[1:-1]  # a shell has eaten the quotes
        return [parse_value(strip_quotes(part)) for part in inner.split(",") if strip_quotes(part)]
    return [value]


def parse_kwargs(text: str) -> dict[str, Any]:
    """Keyword arguments: ``{"month": "May"}``, ``{'month': 'May'}``, ``month=May``.

    Raises:
        click.BadParameter: It is nothing of the kind.
    """
    value = parse_value(text)
    if isinstance(value, dict) and all(isinstance(name, str) for name in value):
        return value
    if value is None or value == []:  # as a call without keywords may be shown
        return {}
    if isinstance(value, str):
        inner = re.sub(r"^\s*\{|\}\s*$", "", value)
        pairs = [re.split(r"[:=]", part, maxsplit=1) for part in inner.split(",") if part.strip()]
        if all(len(pair) == 2 and strip_quotes(pair[0]).isidentifier() for pair in pairs):
            return {strip_quotes(name): parse_value(strip_quotes(given)) for name, given in pairs}
    example = """'{"month": "May"}'"""
    raise click.BadParameter(
        f"{short_repr(text)} is not a JSON object. Use a value such as {example}"
    )


def parse_header(text: str) -> tuple[str, str]:
    """Name and value in ``tenant=acme``, ``tenant: acme`` or ``{"tenant": "acme"}``."""
    pasted = parse_value(text)
    if isinstance(pasted, dict) and len(pasted) == 1:
        ((name, value),) = pasted.items()
        return str(name), "" if value is None else str(value)
    found = re.fullmatch(r"([^:=]+)[:=](.*)", text, re.DOTALL)
    if not found:
        raise click.BadParameter(
            f"{short_repr(text)} is not a header with its value. Use a value such as tenant=acme"
        )
    return strip_quotes(found[1]), strip_quotes(found[2])


def parse_call(text: str) -> tuple[str, list[Any], dict[str, Any]]:
    """The name, arguments and keywords of ``shop.report(7, year=2026)``; other text is all name."""
    call = re.fullmatch(r"([^(]+)\((.*)\)", strip_quotes(text), re.DOTALL)
    if not call:
        return text, [], {}
    name = re.sub(r"(?<=.)\.(?:delay|s|si)$", "", call[1].rstrip())
    source = f"f({call[2].translate(_CURLY)})"
    # A field is no keyword in Python. Only positions are taken from the tree, so mask its dots.
    masked = _FIELD_KEYWORD.sub(lambda found: re.sub(r"[.@$-]", "_", found[0]), source)
    try:
        node = ast.parse(masked, mode="eval").body
    except (SyntaxError, ValueError, RecursionError, MemoryError):
        node = None
    if not isinstance(node, ast.Call):  # a shell has eaten the quotes
        return (
            name,
            [parse_value(strip_quotes(part)) for part in call[2].split(",") if strip_quotes(part)],
            {},
        )

    # Not ast.get_source_segment(), which splits the source again for each argument.
    data = source.encode()  # the columns of a syntax tree count bytes
    line_lengths = map(len, data.splitlines(keepends=True))
    line_offsets = list(itertools.accumulate(line_lengths, initial=0))

    def text_of(argument: Any) -> str:
        begin = line_offsets[argument.lineno - 1] + argument.col_offset
        end = line_offsets[argument.end_lineno - 1] + argument.end_col_offset
        return data[begin:end].decode()

    keywords = {}
    for keyword in node.keywords:
        written, _, _ = text_of(keyword).partition("=")
        keywords[written.strip() if keyword.arg else "**"] = parse_value(text_of(keyword.value))
    return name, [parse_value(text_of(argument)) for argument in node.args], keywords
