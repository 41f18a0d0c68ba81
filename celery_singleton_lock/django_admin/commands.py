"""The commands that the pages offer to paste into a shell, each below a line on its purpose."""

from __future__ import annotations

from collections.abc import Iterator

from ..app.task_pauses import is_of_task
from ..errors import Holder
from ..inspection.descriptions import amount, holder_name, short
from ..inspection.layout import EscapedLines, suggest
from ..inspection.snapshots import LockSnapshot
from ..locking.keys import is_wildcard, lock_name_of
from ..text.escaping import shorten


def for_task(task_id: str) -> EscapedLines:
    """The command that looks for a task."""
    return suggest("To ask again from a shell", "why", task_id)


def for_holder(lock: LockSnapshot) -> Iterator[EscapedLines]:
    """The command that releases the lock from its ``holder``.

    It names the holder, because the lock may have another one by the time it is pasted.
    """
    if lock.holder:
        option = f"--holder={holder_name(lock.holder)}"
        yield suggest("To release it if it is stuck", "release", short(lock.key), option)


def for_line(lock: LockSnapshot) -> Iterator[EscapedLines]:
    """The command that revokes the tasks that wait for a lock."""
    if lock.waiting:
        yield suggest("To revoke all waiting tasks", "discard", _subject(lock))


def for_limits(lock: LockSnapshot) -> Iterator[EscapedLines]:
    """The commands that override the limit and the rates of a lock, and that end its overrides.

    They have the values in force, so that nothing changes if somebody forgets to edit them.
    """
    subject = _subject(lock)
    duration = ("--for", "1h")
    if lock.is_shared:
        limit = amount(lock.limit)
        yield suggest(
            "To change the limit (edit the number first)", "limit", subject, limit, *duration
        )
    if rates := [f"--rate={use.rate.starts}/{use.rate.period:.10g}s" for use in lock.rates]:
        yield suggest(
            "To change the rate (edit the numbers first)", "limit", subject, *rates, *duration
        )
    for target in dict.fromkeys(_subject(lock, override.is_of_task) for override in lock.overrides):
        yield suggest("To end the override", "limit", target, "--reset")


def to_pause(lock: LockSnapshot) -> EscapedLines:
    """The command that pauses a lock or a whole task."""
    return suggest("To pause it", "pause", _subject(lock), "--for", "10m")


def to_resume(lock: LockSnapshot, pause: Holder) -> EscapedLines:
    """The command that ends this pause, which is the lock's own or that of its whole task."""
    return suggest("To end the pause", "resume", _subject(lock, is_of_task(pause)))


def _subject(lock: LockSnapshot, is_whole_task: bool = False) -> str:
    """What to type for this lock, or for all locks of its task."""
    if is_whole_task or is_wildcard(lock.key):
        return f"{shorten(lock_name_of(lock.key))}:*"
    return short(lock.key) if lock.is_in_use else lock.key  # nobody could look up a free one
