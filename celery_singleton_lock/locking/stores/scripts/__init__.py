"""The Lua scripts of the Redis store, one operation each.

The header of a script names its keys and arguments, in order. In the script, they are local
variables with these names. The store gives most values by name: see :meth:`Script.order_of`.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import cache
from hashlib import sha1
from importlib.resources import files
from operator import itemgetter
from typing import Any, NamedTuple

#: A line of a header: ``-- KEYS  lock  the lock key``.
_NAMED = re.compile(r"^-- (KEYS|ARGV) +(\w+) ", re.MULTILINE)
_FUNCTION = re.compile(r"^local function (\w+)", re.MULTILINE)
#: Keys that need not be given, because the store derives them from the lock key.
_USUAL_KEYS = ("lock", "bucket", "line")

#: How many keys a call has, and a function that picks its keys and arguments from a mapping.
Order = tuple[int, Callable[[Any], tuple[Any, ...]]]


class Script(NamedTuple):
    """A script's source, and what its header says.

    Attributes:
        source: The Lua source.
        sha: Digest of the source, by which EVALSHA calls the script.
        keys: The names of its keys.
        args: The names of its arguments.
    """

    source: str
    sha: str
    keys: tuple[str, ...]
    args: tuple[str, ...]

    def with_constant(self, name: str, value: int) -> Script:
        """The same script with another value for one of its constants."""
        source = re.sub(f"^local {name} = .*$", f"local {name} = {value}", self.source, flags=re.M)
        return _script(source, self.keys, self.args)

    def order_of(self, *names: str) -> Order:
        """How to put named values into the order of the script's KEYS and ARGV.

        ``lock``, ``bucket`` and ``line`` need not be named. Redis passes values by position, so
        only trailing keys and trailing arguments can be left out.

        Returns:
            The number of keys, and a function that picks keys, then arguments, from a mapping.

        Raises:
            TypeError: A name is not in the header, or one that comes before it is left out.
        """
        given = {*names, *_USUAL_KEYS}
        keys = tuple(name for name in self.keys if name in given)
        args = tuple(name for name in self.args if name in given)
        in_order = keys + args
        if in_order != self.keys[: len(keys)] + self.args[: len(args)] or {*names} - {*in_order}:
            raise TypeError(f"A script takes {self.keys + self.args}, but was given {names}")
        return len(keys), itemgetter(*in_order)


def _script(source: str, keys: tuple[str, ...], args: tuple[str, ...]) -> Script:
    return Script(source, sha1(source.encode(), usedforsecurity=False).hexdigest(), keys, args)


def _text_of(name: str | tuple[str, ...]) -> str:
    """The text of a file. For several files, that of ``seats()``, which defines their functions.

    Redis defines a script's functions anew at each call, and that costs about as much as the
    script's commands do.
    """
    if isinstance(name, str):
        return files(__package__).joinpath(f"{name}.lua").read_text("utf-8")
    text = "".join(map(_text_of, name))
    table = ", ".join(f"{each} = {each}" for each in _FUNCTION.findall(text))
    return (
        f"function seats()\n{text}local defined = {{{table}}}\n"
        "function seats() return defined end\nreturn defined\nend\n"
    )


def load_script(*names: str | tuple[str, ...], **constants: int) -> Script:
    """Join .lua files of this package into one script. The last file has the header.

    Args:
        names: The files, without their ending. They may lie in a zip file. The functions of the
            files in a tuple are defined only if the script calls ``seats()``. A file that is
            named twice stands at its first position.
        constants: Values for the constants that the files use.
    """
    return _joined([_text_of(name) for name in dict.fromkeys(names)], constants)


@cache
def script_of(text: str) -> Script:
    """The script of a feature's operation. Its header may name files with ``-- USES``."""
    used = " ".join(re.findall(r"^-- USES +(.*)", text, re.MULTILINE)).split()
    return _joined([*map(_text_of, used), text], {})


def _joined(texts: list[str], constants: dict[str, int]) -> Script:
    named = _NAMED.findall(texts[-1])
    keys = tuple(name for kind, name in named if kind == "KEYS")
    args = tuple(name for kind, name in named if kind == "ARGV")
    parts = [f"local {name} = {value}\n" for name, value in constants.items()]
    parts += [
        f"local {', '.join(names)} = unpack({table})\n"
        for names, table in ((keys, "KEYS"), (args, "ARGV"))
        if names
    ]
    return _script("".join(parts + texts), keys, args)
