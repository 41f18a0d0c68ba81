"""Reads the arguments of a call, as people type them or paste them out of logs and code."""

from __future__ import annotations

import ast
import itertools
import json
import re
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

from ...text.escaping import short_repr, strip_quotes
from . import InputError

_CURLY = str.maketrans("\u2018\u2019\u201c\u201d", "''\"\"")
#: The ``order.sku=`` in a call.
_FIELD_KEYWORD = re.compile(r"[(,]\s*\w+\.[\w.@$-]+\s*=")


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
            with suppress(AttributeError):  # UUID() raises it for a number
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
        InputError: It is nothing of the kind.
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
    raise InputError(f"{short_repr(text)} is not a JSON object. Use a value such as {example}")


def parse_header(text: str) -> tuple[str, str]:
    """Name and value in ``tenant=acme``, ``tenant: acme`` or ``{"tenant": "acme"}``."""
    pasted = parse_value(text)
    if isinstance(pasted, dict) and len(pasted) == 1:
        ((name, value),) = pasted.items()
        return str(name), "" if value is None else str(value)
    found = re.fullmatch(r"([^:=]+)[:=](.*)", text, re.DOTALL)
    if not found:
        raise InputError(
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
