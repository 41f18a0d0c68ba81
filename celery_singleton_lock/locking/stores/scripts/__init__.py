"""Builds the Lua scripts of the Redis store from ``commands/`` and ``includes/``.

README.md in this folder explains the header lines, and lists the keys that the scripts write.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from functools import cache
from hashlib import sha1
from importlib.resources import files
from operator import itemgetter
from typing import Any, NamedTuple

from ...keys import fencing_and_line_keys
from .constants import CONSTANTS

#: ``-- KEYS  lock  the lock key``, or ``-- ARGV  [may_wait]  …`` for an optional value.
_PARAMETER = re.compile(r"^-- (KEYS|ARGV) +(\[?)(\w+)", re.MULTILINE)
_USES = re.compile(r"^-- USES +(.*)\n", re.MULTILINE)
_CONST = re.compile(r"^-- CONST +(.*)", re.MULTILINE)
_LAZY = re.compile(r"^-- LAZY$", re.MULTILINE)
_FUNCTION = re.compile(r"^local function (\w+)", re.MULTILINE)

#: Gets the lock key and the values by name, and returns a script's keys, then its arguments.
Arrange = Callable[[str, Mapping[str, Any]], tuple[Any, ...]]


class Script(NamedTuple):
    """A script's source, and what its header says.

    Attributes:
        source: The Lua source.
        sha: Digest of the source, by which EVALSHA calls the script.
        keys: The names of its keys.
        args: The names of its arguments.
        optional: The names of those keys and arguments that may be left out.
    """

    source: str
    sha: str
    keys: tuple[str, ...]
    args: tuple[str, ...]
    optional: frozenset[str]

    def with_constant(self, name: str, value: int) -> Script:
        """The same script with another value for a constant, if it uses that one."""
        source = re.sub(f"^local {name} = .*$", f"local {name} = {value}", self.source, flags=re.M)
        return self._replace(source=source, sha=_sha(source))

    def argument_order(self, *names: str) -> tuple[int, Arrange]:
        """How to put values with these names, given in this order, into KEYS and ARGV.

        ``lock``, ``bucket`` and ``line`` follow from the lock key, and need not be named. Optional
        values at the end are not sent. In a gap, the lock key stands for a key that is left out,
        because all keys must lie in one cluster slot, and ``""`` stands for an argument.

        Returns:
            The number of keys, and the function that arranges the values.

        Raises:
            TypeError: A name is not in the header, or one that is not optional is left out.
        """
        # Positions in the tuple that arrange() picks from.
        lock = 0
        nothing = 3
        given = {"lock": lock, "bucket": 1, "line": 2} | {n: i for i, n in enumerate(names, 4)}
        taken = {*self.keys, *self.args}
        if {*names} - taken or taken - self.optional - {*given}:
            raise TypeError(f"A script takes {self.keys + self.args}, but was given {names}")

        def positions(wanted: tuple[str, ...], gap: int) -> list[int]:
            count = max((i for i, name in enumerate(wanted, 1) if name in given), default=0)
            return [given.get(name, gap) for name in wanted[:count]]

        keys = positions(self.keys, lock)
        args = positions(self.args, nothing)
        first, *more = keys + args
        pick = itemgetter(first, *more) if more else itemgetter(slice(first, first + 1))

        def arrange(key: str, named: Mapping[str, Any]) -> tuple[Any, ...]:
            bucket, line = fencing_and_line_keys(key)
            values: tuple[Any, ...] = pick((key, bucket, line, "", *named.values()))
            return values

        return len(keys), arrange


def load_script(command: str) -> Script:
    """The script ``commands/<command>.lua``, with all that it uses."""
    return build_script(_read("commands", command))


@cache
def build_script(text: str) -> Script:
    """The script with this text, which has the header of a command, with all that it uses."""
    body = _with_includes(text, set())
    constants = dict.fromkeys(" ".join(_CONST.findall(body)).split())
    lines = [f"local {name} = {CONSTANTS[name]}" for name in constants]
    parameters = _PARAMETER.findall(text)
    keys = tuple(name for table, _, name in parameters if table == "KEYS")
    args = tuple(name for table, _, name in parameters if table == "ARGV")
    optional = frozenset(name for _, bracket, name in parameters if bracket)
    for names, table, gap in ((keys, "KEYS", "lock"), (args, "ARGV", '""')):
        if names:
            lines.append(f"local {', '.join(names)} = unpack({table})")
        lines += [f"if {name} == {gap} then {name} = nil end" for name in names if name in optional]
    source = "\n".join([*lines, body])
    return Script(source, _sha(source), keys, args, optional)


def _with_includes(text: str, included: set[str]) -> str:
    """Replace each USES line by the includes that it names, unless they are ``included`` before."""
    return _USES.sub(lambda uses: _includes(uses[1].split(), included), text)


def _includes(names: list[str], included: set[str]) -> str:
    """The code of these includes, each after those that it uses. Adds them to ``included``."""
    code = ""
    for name in names:
        if name not in included:
            included.add(name)
            text = _read("includes", name)
            code += _includes(" ".join(_USES.findall(text)).split(), included)
            code += _lazy(name, text) if _LAZY.search(text) else text
    return code


def _lazy(name: str, text: str) -> str:
    """A function ``name()`` that runs an include at its first call, and returns its functions."""
    table = ", ".join(f"{function} = {function}" for function in _FUNCTION.findall(text))
    return (
        f"local function {name}()\n{text}local defined = {{{table}}}\n"
        f"function {name}() return defined end\nreturn defined\nend\n"
    )


@cache
def _read(folder: str, name: str) -> str:
    return (files(__package__) / folder / f"{name}.lua").read_text("utf-8")  # may be in a zip file


def _sha(source: str) -> str:
    return sha1(source.encode(), usedforsecurity=False).hexdigest()
