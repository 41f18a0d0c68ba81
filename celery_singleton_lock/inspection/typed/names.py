"""Matches a typed name with the app's tasks and locks, even if it is shortened or cut off."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Any

from ...app.locked_tasks import tasks_that_lock
from ...app.task_pauses import TaskPauses
from ...locking.keys import is_queued_key, name_and_digest
from ...locking.stores.base import LockStatus
from ...text.escaping import escape, shorten, strip_quotes
from . import InputError

#: The digest of a lock, or its first characters as lists show them.
_DIGEST = re.compile(r"(?<![0-9A-Za-z])[0-9a-f]{8,40}(?![0-9A-Za-z])")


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


def matching_names(
    app: Any, typed: str, in_use: Iterable[str], any_part: bool = False
) -> dict[str, str]:
    """The task names and lock names that a text may mean, each with its lock name.

    That is the whole name or its last part, ``report`` for ``shop.report``, in any case.

    Args:
        app: The app.
        typed: The text.
        in_use: The lock names that the store has now. Manual locks are known only from there.
        any_part: Whether any part of a name will do as well, which suits verbs that change nothing.
    """
    by_task = {task.name: task._singleton_options.lock_name for task in tasks_that_lock(app)}
    known = {name: name for name in sorted({*in_use, *by_task.values()})} | by_task
    text = typed if typed in known else strip_quotes(typed).removesuffix(".")
    return {
        name: known[name]
        for name in sorted(names_like(text, known))
        if any_part or shorten(name) == text or f".{name}".lower().endswith(f".{text}".lower())
    }


def only_lock_name(typed: str, meant: dict[str, str]) -> str | None:
    """The lock name in an answer of :func:`matching_names`; ``None`` if that is empty.

    Raises:
        InputError: There are several.
    """
    if len(set(meant.values())) > 1:
        raise InputError(escape(describe_several(typed, meant)))
    return next(iter(meant.values()), None)


def describe_guess(typed: str, meant: Iterable[str]) -> str:
    """The names that a text was taken for; empty if that is just what the user has typed."""
    names = ", ".join(meant)
    return "" if typed in (names, shorten(names)) else shorten(names)


def describe_several(typed: str, meant: Iterable[str]) -> str:
    """The error message for a name that fits several tasks or locks."""
    return f"{typed} matches several names: {', '.join(map(shorten, meant))}. Pass the full name"


def find_lock_name(app: Any, typed: str) -> str | None:
    """The lock name, if a text names a whole task: by a name, or as ``list`` shows its pause."""
    pauses = TaskPauses(app)
    in_row = re.match(r"(\u2026|\.\.\.)?(.+):\*(?: .*)?$", strip_quotes(typed), re.DOTALL)
    if not in_row:
        return pauses.resolve_lock_name(typed)
    is_cut, name = in_row.groups()
    meant = [known for known in pauses.lock_names() if known.endswith(name)] if is_cut else [name]
    return pauses.resolve_lock_name(f"{meant[0]}:*") if len(meant) == 1 else None


def match_locks(text: str, found: Sequence[LockStatus], prefix: str) -> list[LockStatus]:
    """The locks that a text names in full: by name and digest, or by the digest alone."""
    text = text.replace("\\{", "{").replace("\\}", "}")  # as redis-cli shows a key in a list
    return [status for status in found if _is_named(status, text, prefix)]


def _is_named(status: LockStatus, text: str, prefix: str) -> bool:
    """Whether the text names this lock, as ``shop.report:0d5f8a21`` or by the digest alone.

    The name may be shortened to ``report`` or ``…port``. A reservation beside the lock has the same
    digest, so it matches only with ``queued:`` and the whole name.
    """
    name, digest = name_and_digest(status.key)
    if shorten(status.key) in text and shorten(status.key) != status.key:  # as a log shows it
        return True
    longest = len(escape(status.key))  # of what can stand before a digest, and belong to it
    for token in _DIGEST.finditer(text):
        if not digest.startswith(token[0]):
            continue
        before = text[max(0, token.start() - longest) : token.start()]
        if not before.endswith(":"):
            return not is_queued_key(status.key)
        before = before[:-1]
        for shown in {name, escape(name), escape(shorten(name))}:
            if before.endswith(shown) and _fits_key_start(
                before[: -len(shown)], status.key, prefix
            ):
                return True
        last = re.split(r"[\s'\":]", before)[-1]  # perhaps the last part of a dotted name
        if last and name.endswith(f".{last}") and not is_queued_key(status.key):
            return True
        # A narrow terminal may have cut the name.
        _, is_cut, end = before.rpartition("\u2026" if "\u2026" in before else "...")
        is_of_queue = is_queued_key(status.key) or "queued:" in before
        if is_cut and end and escape(name).endswith(end) and not is_of_queue:
            return True
    return False


def _fits_key_start(before: str, key: str, prefix: str) -> bool:
    """Whether ``before``, the text in front of a lock name, fits the lock with this key.

    If it ends like the start of a key (``singleton:{7}:1:``), that must be this key's start.
    Otherwise it must end in ``queued:`` exactly if the key has that, and must not make the name a
    longer one, as ``daily_`` does to ``report``.
    """
    in_key = re.search(r"(?<![^\s'\"{])([^\s'\"{]*)(\{\d+}:(?:queued:)?1:)$", before)
    if in_key:
        its_prefix, rest = in_key.groups()
        return key.startswith(f"{prefix}{rest}") and its_prefix in ("", prefix)
    if before.endswith("queued:") != is_queued_key(key):
        return False
    return not re.search(r"[\w.:-]$", before.removesuffix("queued:"))
