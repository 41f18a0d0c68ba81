"""Lays out output that takes several lines: the answer, indented details, then commands to paste.

Task ids, worker names and reasons come from users, so a line break in them must not start a new
line. These functions therefore escape every ordinary string that they are given. Only a
:class:`EscapedLines`, which they return, keeps its line breaks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from ..app.commands import celery_command
from ..text.escaping import escape

INDENT = "  "


class EscapedLines(str):
    """A text of several lines, each of which has been escaped already.

    Attributes:
        facts: The lines that state facts.
        remedies: The lines that say what to run. They stay at the end when more facts are added.
    """

    facts: Sequence[str] = ()
    remedies: Sequence[str] = ()


def _make_lines(facts: Sequence[str], remedies: Sequence[str]) -> EscapedLines:
    text = EscapedLines("\n".join([*facts, *remedies]))
    text.facts = facts
    text.remedies = remedies
    return text


def lines(*parts: str) -> EscapedLines:
    """Put the parts below each other, and leave out the empty ones."""
    facts: list[str] = []
    remedies: list[str] = []
    for part in filter(None, parts):
        if isinstance(part, EscapedLines):
            facts += part.facts
            remedies += part.remedies
        else:
            facts.append(escape(part))
    return _make_lines(facts, remedies)


def with_details(head: str, *details: str) -> EscapedLines:
    """Put the details below ``head``, indented."""
    below = lines(*details)
    return lines(head, _make_lines([INDENT + fact for fact in below.facts], below.remedies))


def remedy(purpose: str, command: str, where: str = "") -> EscapedLines:
    """A shell command on a line of its own, below a line such as ``To end the pause, run:``."""
    label = f"{purpose}, run this {where}:" if where else f"{purpose}, run:"
    return _make_lines((), [escape(label), INDENT + escape(command)])


def singleton_command(*words: str) -> str:
    """``celery -A shop singleton WORDS``, quoted for a shell."""
    return celery_command("singleton", *words)


def suggest(purpose: str, subcommand: str, subject: str, *options: str) -> EscapedLines:
    """A :func:`remedy` that acts on a task id or a lock, whose name may look like an option."""
    words = (*options, "--", subject) if subject.startswith("-") else (subject, *options)
    return remedy(purpose, singleton_command(subcommand, *words))


def escaped(text: str) -> str:
    """The text as it is safe to print."""
    return text if isinstance(text, EscapedLines) else escape(text)


def in_one_line(text: str) -> str:
    """The text as consecutive sentences, for a field in the JSON output."""
    if not isinstance(text, EscapedLines):
        return text
    parts = (line.strip() for line in text.split("\n"))
    return "".join(part + (" " if part.endswith(":") else ". ") for part in parts)[:-2]


def reworded(text: str, change: Callable[[str], str]) -> str:
    """Apply ``change`` to the text, and keep its layout."""
    if not isinstance(text, EscapedLines):
        return change(text)
    return _make_lines([*map(change, text.facts)], [*map(change, text.remedies)])


def capitalized(phrase: str) -> str:
    """The phrase as the start of a sentence. ``str.capitalize`` would change the names in it."""
    return phrase[:1].upper() + phrase[1:]


def plural(count: int, noun: str) -> str:
    """``1 lock``, ``2 locks``."""
    return f"{count} {noun}{'' if count == 1 else 's'}"


def by_workers(groups: Iterable[tuple[object, Sequence[str]]]) -> list[str]:
    """A line such as ``one@shop, two@shop: VALUE`` for each value and the workers that have it."""
    return [f"{', '.join(workers)}: {value}" for value, workers in groups]
