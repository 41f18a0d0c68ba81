"""Finds the lock that a user has named, to look at it or to do something to it."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Sequence
from functools import cache
from typing import Any

import click

from ..app.task_pauses import TaskPauses
from ..errors import Holder
from ..inspection import Locks
from ..inspection.calls import call_entries
from ..inspection.descriptions import (
    MOST_NAMED,
    SHOWN,
    describe_tenure,
    holder_name,
    short,
)
from ..inspection.layout import lines, remedy, singleton_command
from ..inspection.snapshots import LockSnapshot, with_seats
from ..inspection.typed.names import (
    find_lock_name,
    match_locks,
    matching_names,
    names_like,
    only_lock_name,
)
from ..inspection.typed.task_ids import task_ids
from ..locking.keys import (
    is_queued_key,
    is_wildcard,
    lock_name_of,
    lock_of_call,
    lock_of_queued,
    lock_told_by,
    name_and_digest,
    named_lock_key,
    queued_key,
    wildcard_key,
)
from ..locking.stores.base import LockStatus
from ..text.escaping import escape, shorten, strip_quotes
from .common import command_error

#: The digest of a lock, or its first characters, after the lock's name.
_WITH_NAME = re.compile(r"(?<=:)[0-9a-f]{8,40}(?![0-9A-Za-z])")
_UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
#: Characters from which the beginning of a digest or a UUID is enough to act on it.
SHORTEST_PART = 4


def find_held_lock(app: Any, typed: str) -> tuple[str, str | None]:
    """The key of the only lock in use that a text matches, and a task id if it names a holder.

    Beside all that :func:`find_key` takes, that is the task id of a holder, and the beginning of an
    id or a key. A task name is not enough, because which lock it means changes by the second.

    Raises:
        CeleryCommandException, click.UsageError: It matches none, or several. They are listed.
    """
    locks = Locks(app)
    try:
        return find_key(locks, typed), None
    except click.ClickException as error:
        is_usage_error = isinstance(error, click.UsageError)
        held = with_seats(locks, (status for status in locks if status.holder))
        matches = _with_id(typed, held) or list(_with_part(app, typed, held))
        if not matches:
            raise
    if len(matches) == 1:
        return matches[0]
    choices = (
        f"  {shlex.quote(short(key))}" + (f" --holder {shlex.quote(task_id)}" if task_id else "")
        for key, task_id in matches[:MOST_NAMED]
    )
    text = lines(f"Not released: {typed} has {len(matches)} matches. Pass one of these:", *choices)
    # Scripts rely on the exit code: 2 if the text is not the name of one lock.
    raise click.UsageError(text) if is_usage_error else command_error(text)


def find_call_entry(app: Any, typed: str, task_id: str | None) -> LockSnapshot | None:
    """The only reservation or success of a single call that a text matches, if there is one.

    The text is the task id of its run, or names its lock. ``task_id`` is that of ``--holder``.

    Raises:
        CeleryCommandException: It matches several. They are listed.
    """
    prefix = Locks(app).key_prefix

    @cache
    def is_named(lock_key: str) -> bool:
        return bool(match_locks(typed, [LockStatus(lock_key, None)], prefix))

    found = []
    if _WITH_NAME.search(typed):
        found = list(call_entries(app, lambda key: is_named(lock_of_call(key))))
        newest = (status for status in Locks(app) if is_queued_key(status.key) and status.holder)
        named = [status for status in newest if is_named(lock_of_queued(status.key))]
        found += with_seats(Locks(app), named)
    if not found and not task_id:
        # A text with a lock in it is about that lock, unless all of it is a task id.
        is_lock = bool(_WITH_NAME.search(typed))
        every = call_entries(app)
        found = [entry for entry in every if not is_lock or entry.holders[0].task_id == typed]
        task_id = typed
    if found and task_id:
        meant = set(_holders_named(task_id, [entry.holders[0] for entry in found]))
        found = [entry for entry in found if entry.holder in meant]
    if len(found) > 1:
        choices = (
            f"  {shlex.quote(short(entry.key))} --holder {shlex.quote(entry.holders[0].task_id)}"
            for entry in found[:MOST_NAMED]
        )
        fault = f"Not released: {typed} matches {len(found)} calls. Pass one of them, such as:"
        raise command_error(fault, *choices)
    return found[0] if found else None


def _with_id(typed: str, held: Sequence[LockSnapshot]) -> list[tuple[str, str | None]]:
    """The lock key and task id of each holder whose whole id is in the text."""
    # A text with a lock in it is about that lock, even if it also names a run that has another.
    ids = [typed] if _WITH_NAME.search(typed) else task_ids(typed)
    holders = [
        (status.key, one.task_id) for status in held for one in status.holders if one.task_id
    ]
    exact = [pair for pair in holders if pair[1] == typed]
    return [*(exact or (pair for pair in holders if pair[1] in ids))]


def _with_part(
    app: Any, typed: str, held: Sequence[LockSnapshot]
) -> Iterator[tuple[str, str | None]]:
    """The locks whose key begins with the text, and the holders whose id does."""
    text = strip_quotes(typed).removesuffix("\u2026").rstrip(".")
    in_use = {lock_name_of(status.key) for status in held}
    before, _, begin = text.rpartition(":")
    names = matching_names(app, before.removeprefix("queued:"), in_use).values()
    for status in held:
        name, digest = name_and_digest(status.key)
        has_name = not before or name in names
        is_same_kind = is_queued_key(status.key) == before.startswith("queued:")
        is_short_form = has_name and is_same_kind and digest.startswith(begin)
        is_cut_key = status.key.startswith(text) and len(text) > len(status.key) - len(digest)
        is_abbreviation = is_short_form or is_cut_key
        if is_abbreviation and len(begin) >= SHORTEST_PART:
            yield status.key, None
        else:
            yield from ((status.key, one.task_id) for one in status.holders if _begins(one, typed))


def _begins(holder: Holder, typed: str) -> bool:
    """Whether the text is the beginning of the holder's task id, or that id as a terminal cuts it.

    Without an ellipsis, only UUIDs count: ``order-1`` is another run than ``order-12``.
    """
    start, is_cut, end = strip_quotes(typed).replace("...", "\u2026").partition("\u2026")
    may_begin_uuid = len(start) >= SHORTEST_PART and _UUID.fullmatch(holder.task_id)
    is_enough = is_cut or may_begin_uuid
    task_id = escape(holder.task_id)
    return bool(start and is_enough) and task_id.startswith(start) and task_id.endswith(end)


def find_key(locks: Locks, typed: str) -> str:
    """The key of the only lock that a text names: as a list shows it, a log line, or redis-cli.

    Raises:
        CeleryCommandException, click.UsageError: It names none, or several. They are listed.
    """
    # Also the idle locks of a paused task, which an earlier list may have shown.
    found = [status for status in locks._statuses() if not is_wildcard(status.key)]
    named = match_locks(typed, found, locks.key_prefix)
    free_key = None if named else _free_lock(typed, locks.key_prefix, found)
    if free_key:
        return free_key
    if len(named) == 1 and not _has_several(typed):
        return named[0].key
    message = _candidates(typed, named or _like(typed, with_seats(locks, found)))
    # Exit code 1 if the text names several locks, or looks like the "name:digest" of a free one.
    # Anything else is a usage error, also what begins like a whole key: a valid one returned above.
    is_like_key = typed.startswith(f"{locks.key_prefix}{{")
    is_like_short_form = ":" in strip_quotes(typed, strip_punctuation=True) and not is_like_key
    if named or is_like_short_form:
        raise command_error(message)
    raise click.UsageError(message)


def key_or_wildcard(app: Any, typed: str) -> str:
    """The key of the lock that a text names. For a whole task, a key with the digest ``*``."""
    locks = Locks(app)
    if name := find_lock_name(app, typed):
        return wildcard_key(locks.key_prefix, name)
    try:
        return find_key(locks, typed)
    except click.ClickException as error:
        meant = matching_names(app, typed, TaskPauses(app).lock_names())
        if name := only_lock_name(typed, meant):
            return wildcard_key(locks.key_prefix, name)
        if not isinstance(error, click.UsageError):
            raise
        hint = TaskPauses(app).hint(typed)
        text = lines(error.message, f"There is no singleton task with that name either{hint}")
        raise click.UsageError(text) from error


def describe_sharing(app: Any, name: str) -> Iterator[str]:
    """A line with the tasks that have this lock name, unless it is only the task of that name."""
    tasks = [task.task_name for task in TaskPauses(app).tasks_with_lock_name(name)]
    if tasks and tasks != [name]:
        yield f"This applies to all tasks that share this lock_name: {', '.join(tasks)}"


def choose_holder(status: LockSnapshot, typed: str | None) -> Holder:
    """The holder that ``--holder`` names; without that option, the only one.

    Raises:
        CeleryCommandException: That is not one holder. The message says what to type for each.
    """
    lock = short(status.key)
    holders = status.holders
    if not holders:
        raise command_error(f"Nobody holds {lock}")
    meant = holders if typed is None else _holders_named(typed, holders)
    if len(meant) == 1:
        return meant[0]
    fault = f"{lock} has {len(holders)} holders"
    if typed is not None:
        fault = f"{typed!r} does not match exactly one holder of {lock}"
    choices = (
        f"  --holder {shlex.quote(holder_name(holder))}  ({describe_tenure(holder)})"
        for holder in holders
    )
    raise command_error(f"Not released: {fault}. Add one of these options:", *choices)


def _holders_named(typed: str, holders: Sequence[Holder]) -> list[Holder]:
    """The holders that a text names in full, or as a narrow terminal has cut them."""
    if exact := [holder for holder in holders if holder_name(holder) == escape(typed)]:
        return exact
    if cut := re.fullmatch(r"(.+)(?:\u2026|\.\.\.)", strip_quotes(typed)):
        return [holder for holder in holders if holder_name(holder).startswith(cut[1])]
    ids = task_ids(typed)
    return [holder for holder in holders if holder_name(holder) in ids or _begins(holder, typed)]


def _has_several(text: str) -> bool:
    """Whether the text has digests of different locks, each after a colon, held or not."""
    digests = sorted(set(_WITH_NAME.findall(text)))
    return any(not digest.startswith(digests[0]) for digest in digests)


def _free_lock(typed: str, prefix: str, found: Sequence[LockStatus]) -> str | None:
    """The key of a free lock, typed as a whole key or as ``name:digest`` with the whole digest.

    ``None`` if that is no valid key of this app, or is probably a typo for one of ``found``, the
    locks that are in use.
    """
    text = strip_quotes(typed, strip_punctuation=True)
    if is_wildcard(text):
        return None
    # lock_told_by() returns its argument only if that has the form of a lock key of this app.
    key = text if lock_told_by(text, prefix) == text else ""
    if not key:
        is_queued = text.startswith("queued:")
        name, _, digest = text.removeprefix("queued:").rpartition(":")
        key = named_lock_key(prefix, name, digest) if len(digest) == 40 and name else ""
        if key and is_queued:
            key = queued_key(key)
    if not key or "{" in key.removeprefix(prefix)[1:] or lock_told_by(key, prefix) != key:
        return None
    # The hash tag, such as {7}, follows from the digest. Rebuild the key to check it.
    rebuilt_key = named_lock_key(prefix, *name_and_digest(key))
    is_valid = key in (rebuilt_key, queued_key(rebuilt_key))
    _, digest = name_and_digest(key)
    begin = digest[:SHOWN]  # a known lock that begins alike is probably meant
    is_alone = not any(name_and_digest(status.key)[1].startswith(begin) for status in found)
    return key if is_valid and is_alone else None


def _like(typed: str, found: Sequence[LockSnapshot]) -> list[LockSnapshot]:
    """The locks to suggest if the text names none: those of that task id, or of a similar name."""
    names = {lock_name_of(status.key) for status in found}
    text = strip_quotes(typed, strip_punctuation=True)
    by_task_id = [status for status in found if any(one.task_id == text for one in status.holders)]
    if by_task_id:
        return by_task_id
    in_text = [name for name in names if name and name in text]
    meant = in_text or names_like(text, names) or names_like(text.rpartition(":")[0], names)
    return [status for status in found if lock_name_of(status.key) in meant]


def _candidates(typed: str, found: Sequence[LockStatus | LockSnapshot]) -> str:
    """The error message for a text that does not name one lock, with ``found`` as suggestions."""
    if not found:
        return lines(
            f"{typed} does not identify a lock that is in use",
            remedy("To see the locks that are in use", singleton_command("list")),
            remedy(
                "To get the key of a free lock", singleton_command("holder", "TASK", "ARGUMENTS")
            ),
        )
    named = [short(status.key) for status in found[:MOST_NAMED]]
    if len(set(named)) < len(named):  # two short forms are equal, so show whole keys
        named = [shorten(status.key) for status in found[:MOST_NAMED]]
    if len(named) == 1:
        return escape(f"{typed} does not identify a lock that is in use. Did you mean {named[0]}?")
    more = f" and {len(found) - MOST_NAMED} more" if len(found) > MOST_NAMED else ""
    return (
        f"{escape(typed)} does not identify one lock. Candidates: {escape(', '.join(named))}{more}"
    )
