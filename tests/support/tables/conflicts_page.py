"""``conflicts.md``, generated from the table that the tests use. Run this file to print it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from packaging.version import Version

from support.tables.conflicts import FAIL, HOLDERS_ENDS, PLACES, SECTIONS, SKIP, Place
from support.tables.endings import OLDEST

INTRODUCTION = """\
# Duplicates in a canvas

A *duplicate* is a task that finds its lock held by another task, the *holder*. This page shows what
callers see when the duplicate is part of a group, a chord or a chain.

Callers get a result or an error, both for the whole canvas and for each of its parts, provided that
the result backend works. A caller may still wait for ever if the worker can't store the outcome, if
a message is lost, or if a task waits behind one that hangs, so always pass a `timeout` to `get()`.
See the [guarantees](../../../docs/explanation/guarantees.md#runs).

| `on_conflict` | State of the duplicate | `.get()` | When |
|---|---|---|---|
| `skip` | {skip.state} | raises `{skip.answer}` | immediately, while the holder is still running |
| `fail` | {fail.state} | raises `{fail.answer}` | immediately, while the holder is still running |
| `wait` | its own | gives its own outcome | [after it has waited and run](#with-wait) |
| `join` | the holder's | gives the holder's outcome | [up to 5 s after the holder](#with-join) |

With `rerun` and `debounce`, a duplicate is either skipped or waits, so `skip` or `wait` applies.

All {count} cases below are tested with a real worker and a real Redis, on Celery 5.4 to 5.7, with a
holder that succeeds, fails or is killed. Another test runs 300 random combinations of groups,
chords and chains. Both check that no task and no errback runs twice.

## With `wait`

The canvas ends as if there had been no conflict: every task runs once, in the usual order and with
the usual values. The duplicate acquires the lock after the holder has ended:

| If the holder | The lock is released |
|---|---|
{holders}

## With `join`

If the holder is an identical call, the duplicates don't run. The canvas continues as if they had
run and produced the holder's outcome.

| If the holder | The duplicates |
|---|---|
| succeeds | end as SUCCESS with its return value, which the rest of the canvas receives |
| fails | end as FAILURE with its error, and the rest of the canvas behaves as with `fail` |
| is killed | have no outcome to share, so one of them runs and the others get its outcome |

## With `skip` and `fail`

The duplicate doesn't run. The columns of the tables below show what happens to the other tasks:

- **Same outcome**: these tasks don't run either. They immediately get the same state and the same
  error as the duplicate.
- **ChordError**: these tasks fail with `ChordError` as soon as the other members of the chord's
  header have finished.
- **Still runs**: these tasks are not affected.
- **Errbacks**: these errbacks run once. The duplicate's own errback only runs with `fail`, because
  a skipped task has not failed.

Some rows have a footnote, because they depend on the version of Celery:

- ¹ The duplicate's own outcome is not stored, except with `fail` before Celery 5.6.
- ² Before Celery {steady_since}, this canvas can hang even if no task is skipped.
"""

OUTRO = """\
This page is generated. To update it, run
`PYTHONPATH=tests python -m support.tables.conflicts_page > tests/support/tables/conflicts.md`.
"""

#: The names of the cases are also test ids. The page shows these labels instead.
LABELS = {
    "its result ignored": "with its result ignored",
    "its start stored (`task_track_started`)": "with `task_track_started`",
    "in a group that a step follows": "in a group followed by a step",
    "in the header of a chord that a step follows": "in the header of a chord followed by a step",
    "as the body of a chord that a step follows": "as the body of a chord followed by a step",
    "in a chain in the header of a chord that a step follows": (
        "in a chain in the header of a chord followed by a step"
    ),
}


def page() -> str:
    """The whole page."""
    introduction = INTRODUCTION.format(
        count=len(PLACES),
        steady_since=max((place.steady_since for place in PLACES), key=Version),
        skip=SKIP.end,
        fail=FAIL.end,
        holders="\n".join(f"| {end.name} | {end.free} |" for end in HOLDERS_ENDS),
    )
    return "\n".join([introduction, *_tables(), OUTRO])


def _tables() -> Iterator[str]:
    for title, places in SECTIONS.items():
        yield f"### {title}\n"
        yield "| Where the duplicate is | Same outcome | ChordError | Still runs | Errbacks |"
        yield "|---|---|---|---|---|"
        for place in places:
            yield "| " + " | ".join(_row(place)) + " |"
        yield ""


def _row(place: Place) -> Iterator[str]:
    yield f"{LABELS.get(place.name, place.name)}: `{place.canvas}`" + _remark(place)
    with_it = _code(place.with_it)
    if place.in_its_error:
        with_it = f"{_code(place.in_its_error)}, but as FAILURE (or REVOKED on Celery 5.6)"
    yield with_it
    yield _code(place.in_chord_error)
    yield _code(place.unharmed)
    yield _errback(place)


def _remark(place: Place) -> str:
    """The footnote markers that the introduction explains."""
    return " ¹" * place.is_ignored + " ²" * (place.steady_since != OLDEST)


def _errback(place: Place) -> str:
    if place.errback_of == "duplicate":
        return "the duplicate's, with `fail` only"
    return f"`{place.errback_of}`'s" if place.errback_of else ""


def _code(parts: Iterable[str]) -> str:
    return ", ".join(f"`{part}`" for part in parts)


if __name__ == "__main__":
    print(page(), end="")
