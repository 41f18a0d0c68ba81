"""``endings.md``, from the table that the tests go by. Run this file to print it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from packaging.version import Version

from endings import POOLS, SECTIONS, Ending, Outcome

INTRODUCTION = """\
# Every ending of a run

Look up when the lock is free again, for each way in which a run can end.

Each cell has three parts: **when the lock is free**, what becomes of the message, and the state of
the result.

| Word | Meaning |
|---|---|
| **at once** | before the next run could start |
| **noticed** | when Celery sees that a child was killed, within a second |
| **process gone** | when the process is killed; a body may go on until then |
| **one ttl** | after `lock_ttl`, because nobody is left to release it |
| done | the message is acknowledged |
| lost | the run does not come again, as with a plain task |
| PENDING | Celery stores no outcome |

An empty cell means that this cannot happen in that pool. It has no child processes, no such time
limit, or no way to end a single run. A solo worker hears nothing while a body runs.

- **After a killed child**, the lock is free before the message goes back to the queue.
- **If two children are killed at once**, Celery can start one of the runs again, even with early
  acknowledgement. It has the same lock then, and a new fencing token.
- **After a killed worker**, RabbitMQ delivers the message again within milliseconds. Redis does so
  after the visibility timeout. The run waits until the lock of the dead worker has expired.
- **`lock_min_hold_from_start` and `lock_on_retry="hold"`** keep a lock after every ending, unless
  its process is killed.

A test plays all {count} cases with a real worker and a real Redis, on Celery 5.4 to 5.7. No two
bodies overlapped. No run lost its lock before its end.
"""

OUTRO = """\
This page is written by
`python tests/support/tables/endings_page.py > tests/support/tables/endings.md`.
"""


def page() -> str:
    """The whole page."""
    count = sum(
        any(isinstance(fate, Outcome) for _, fate in _versions(ending.outcomes[pool]))
        for endings in SECTIONS.values()
        for ending in endings
        for pool in POOLS
    )
    return "\n".join([INTRODUCTION.format(count=count), *_tables(), OUTRO])


def _tables() -> Iterator[str]:
    for title, endings in SECTIONS.items():
        yield f"## {title}\n"
        columns: dict[tuple[str, ...], list[str]] = {}  # pools with equal cells share one
        for pool in POOLS:
            cells = tuple(_cell(ending.outcomes[pool], ending.since) for ending in endings)
            columns.setdefault(cells, []).append(pool)
        heads = ["every pool"] if len(columns) == 1 else map(", ".join, columns.values())
        yield "| " + " | ".join(["What ends the run", *heads]) + " |"
        yield "|---" * (len(columns) + 1) + "|"
        for ending, first, *others in zip(endings, *columns, strict=True):
            others = ["as prefork" if cell and cell == first else cell for cell in others]
            yield "| " + " | ".join([_name(ending), first, *others]) + " |"
        yield ""


def _name(ending: Ending) -> str:
    return ending.name + (f" (since Celery {ending.since})" if ending.since != "5.4" else "")


def _cell(fates: Any, since: str) -> str:
    return _by_version([(v, _fate(fate)) for v, fate in _versions(fates)], since)


def _fate(fate: Any) -> str:
    if not isinstance(fate, Outcome):
        return ""
    return f"**{fate.free.text}** · {fate.message.text} · {_state(fate.state)}"


def _state(state: Any) -> str:
    return _by_version(_versions(state))


def _by_version(texts: list[tuple[str, str]], since: str = "5.4") -> str:
    """The newest Celery's, then in parentheses what was different before it."""
    (version, text), *older = texts
    for next_version, next_text in older:
        if Version(version) > Version(since):
            text += f" (before {version}: {next_text or 'cannot happen'})"
        version = next_version
    return text


def _versions(value: Any) -> list[tuple[str, Any]]:
    """The newest first."""
    if not isinstance(value, Mapping):
        return [("", value)]
    return sorted(value.items(), key=lambda item: Version(item[0]), reverse=True)


if __name__ == "__main__":
    print(page(), end="")
