"""The record of a call's successes, as in successes.lua."""

from __future__ import annotations

from dataclasses import replace

from ....errors import Holder
from ..base import Window
from ..calls import MOST_SUCCESSES
from .entries import NOBODY, Entries, Entry


def add_success(entries: Entries, window: Window, run: Holder, now: float) -> None:
    """Add a run to the record, unless that has it already."""
    record = entries.lock(window.key)
    earlier = record.successes if record else ()
    for _, known in earlier:
        may_be_same_run = known.since == run.since or not run.fencing_token
        if known.task_id == run.task_id and may_be_same_run:
            return
    successes = [(window.due_us, run), *earlier][:MOST_SUCCESSES]
    entries.add(window.key, Entry(NOBODY, now + window.recorded_for, run, successes=successes))


def covering_success(entries: Entries, window: Window) -> Holder | None:
    """The run whose success makes a call a duplicate, if there is one."""
    record = entries.lock(window.key)
    if record is None:
        return None
    for due_us, run in record.successes:
        is_near = abs(window.due_us - due_us) < window.length_us
        is_older = window.due_us < round(run.since * 1_000_000)
        is_covered = window.covers_older and is_older
        if is_near or is_covered:
            return replace(run, state="succeeded")
    return None
