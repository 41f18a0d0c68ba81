"""``conflicts.md``, from the table that the tests go by. Run this file to print it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from packaging.version import Version

from conflicts import FAIL, HOLDERS_ENDS, PLACES, SECTIONS, SKIP, Place
from endings import OLDEST

INTRODUCTION = """\
# Every place of a duplicate

Look up what callers see when a duplicate is part of a group, a chord or a chain.

Nobody waits for ever. That is true for the result of the whole, and for the result of each part.

| Policy | The duplicate's state | `.get()` | When |
|---|---|---|---|
| `skip` | {skip.state} | raises `{skip.answer}` | at once, while the other run goes on |
| `fail` | {fail.state} | raises `{fail.answer}` | at once, while the other run goes on |
| `wait` | that of its own run | as that run ends | [after its turn](#under-wait) |
| `join` | that of the other run | as the other run ends | [within 5 s after that](#under-join) |
| `rerun`, `debounce` | as under `skip` or `wait` | as there | as there |

A test plays all {count} places with a real worker and a real Redis, on Celery 5.4 to 5.7. The other
run succeeds, fails, or is killed. Another test plays 300 random combinations of groups, chords and
chains. No body and no errback ran twice.

## Under `wait`

Everything ends as if there had been no conflict. All bodies run once, in their order, with their
values. The duplicate gets the lock when the other run has ended:

| The other run | The lock is free |
|---|---|
{holders}

## Under `join`

If the other run is an equal call, everything ends as if the duplicates had run, with the outcome of
that run. Their bodies do not run.

| The other run | The duplicates |
|---|---|
| succeeds | SUCCESS with its value, and the rest continues with that |
| fails | FAILURE with its error, and the rest as under `fail` |
| is killed | one of them runs, and the others get its outcome |

## Under `skip` and `fail`

The tables below say what happens to the other parts:

- **Ends with it**: gets the same state and the same error as the duplicate, at once.
- **ChordError**: fails with that, as soon as the other members of the header have ended.
- **Runs**: as if nothing had happened.
- **Errbacks**: run once. The errback of the duplicate itself runs only under `fail`, because a
  skipped run has not failed.

Two marks stand for differences between releases of Celery:

- ¹ The duplicate's own outcome is not stored. Before Celery 5.6, `fail` stores it.
- ² Before Celery {steady_since}, this may hang even if nothing is skipped.
"""

OUTRO = """\
This page is written by
`python tests/support/tables/conflicts_page.py > tests/support/tables/conflicts.md`.
"""


def page() -> str:
    """The whole page."""
    introduction = INTRODUCTION.format(
        count=len(PLACES),
        steady_since=max((place.steady_since for place in PLACES), key=Version),
        skip=SKIP.end,
        fail=FAIL.end,
        holders="\n".join(f"| {each.name} | {each.free} |" for each in HOLDERS_ENDS),
    )
    return "\n".join([introduction, *_tables(), OUTRO])


def _tables() -> Iterator[str]:
    for title, places in SECTIONS.items():
        yield f"### {title}\n"
        yield "| Where it stands | Ends with it | ChordError | Runs | Errbacks |"
        yield "|---|---|---|---|---|"
        for place in places:
            yield "| " + " | ".join(_row(place)) + " |"
        yield ""


def _row(place: Place) -> Iterator[str]:
    yield f"{place.name}: `{place.canvas}`" + _remark(place)
    with_it = _code(place.with_it)
    if place.in_its_error:
        with_it = f"{_code(place.in_its_error)}, as failed (Celery 5.6: or revoked)"
    yield with_it
    yield _code(place.in_chord_error)
    yield _code(place.unharmed)
    yield _errback(place)


def _remark(place: Place) -> str:
    """The marks that the introduction explains."""
    return " ¹" * place.is_ignored + " ²" * (place.steady_since != OLDEST)


def _errback(place: Place) -> str:
    if place.errback_of == "duplicate":
        return "the duplicate's, under `fail`"
    return f"`{place.errback_of}`'s" if place.errback_of else ""


def _code(parts: Iterable[str]) -> str:
    return ", ".join(f"`{part}`" for part in parts)


if __name__ == "__main__":
    print(page(), end="")
