"""``endings.md``, generated from the table that the tests use. Run this file to print it."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any

from packaging.version import Version

from support.tables.endings import POOLS, SECTIONS, Ending, Outcome

INTRODUCTION = """\
# Every way a task can end

This page shows when the lock is released, for each way in which a task can end and for each pool.

Each cell has three parts: **when the lock is released**, what happens to the message, and the state
of the result.

| Term | Meaning |
|---|---|
| **immediately** | The lock is released before the next task could start. |
| **when detected** | It is released when Celery notices the killed pool process, within a second. |
| **after the kill** | It is released once the process is killed. The task can run until then. |
| **after the TTL** | It expires within `lock_ttl`, because nobody is left to release it. |
| **never acquired** | The task didn't start, so it never held the lock. |
| acknowledged | The message is acknowledged, and the broker removes it. |
| lost | The task doesn't run again. The same would happen to a task without a lock. |
| PENDING | Celery stores no outcome. |

*Late acknowledgement* means `acks_late=True`, and *early acknowledgement* is Celery's default.

An empty cell usually means that the case cannot happen on that pool, because the pool has no child
processes, doesn't enforce that time limit, or cannot terminate a single task. A solo worker also
receives no messages or commands while a task is running.

- **If a pool process is killed**, the lock is released before the task is requeued.
- **If two pool processes are killed at the same time**, Celery may start one of their tasks again,
  even with early acknowledgement. That run holds the same lock, with a new fencing token.
- **If the whole worker is killed**, RabbitMQ redelivers an unacknowledged message within
  milliseconds, and Redis after the visibility timeout. The redelivered task then waits until the
  killed worker's lock has expired.
- **With `lock_min_hold_from_start` or `lock_on_retry="hold"`**, a task can
  [stay locked](../../../docs/explanation/how-it-works.md#kept-locks) for longer than these tables
  say, unless its process is killed.

All {count} cases are tested with a real worker and a real Redis, on Celery 5.4 to 5.7. Each test
also checks that no two runs overlap, and that no run loses its lock before it has ended.
"""

OUTRO = """\
This page is generated. To update it, run
`PYTHONPATH=tests python -m support.tables.endings_page > tests/support/tables/endings.md`.
"""

#: The names of the cases are also test ids. The page shows these labels instead.
LABELS = {
    "it returns": "the task returns",
    "it raises": "the task raises an exception",
    "`self.retry(throw=False)`, and it goes on": (
        "`self.retry(throw=False)`, and the code continues"
    ),
    "`self.retry()` too often": "`self.retry()` until no retries are left",
    "its result cannot be serialized": "the result cannot be serialised",
    "hard time limit, body swallows the `SystemExit`": (
        "hard time limit, and the task swallows the `SystemExit`"
    ),
    "hard time limit, and hooks that keep the main process busy meanwhile": (
        "hard time limit while hooks keep the main process busy"
    ),
    "child killed with its result stored and the lock not given back": (
        "child killed after storing its result, but before releasing the lock"
    ),
    "SIGTERM to the child from outside": "another program sends SIGTERM to the pool process",
    "`revoke(terminate=True)` that the body survives": (
        "`revoke(terminate=True)` that the task survives"
    ),
    "`revoke(terminate=True)` on a pool that cannot": (
        "`revoke(terminate=True)` on a pool that cannot terminate tasks"
    ),
    "revoked before its start": "revoked before it starts",
    "expired before its start": "expired before it starts",
    "cold shutdown that the body survives": "cold shutdown that the task survives",
    "soft shutdown, the body takes longer": "soft shutdown, and the task doesn't finish in time",
    "soft shutdown, the body is ready in time": "soft shutdown, and the task finishes in time",
    "soft shutdown, the signal comes while the event loop is busy": (
        "soft shutdown, and the signal arrives while the event loop is busy"
    ),
    "warm shutdown, killed before the body is over, early acknowledgement": (
        "warm shutdown, killed before the task has finished, early acknowledgement"
    ),
    "redelivered, and the copy comes when it has succeeded": (
        "redelivered, and the copy starts after the task has succeeded"
    ),
    "it returns, child started by `spawn`": "the task returns, child started by `spawn`",
    "child killed that was started by `spawn`": "child started by `spawn` is killed",
}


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
        heads = ["all pools"] if len(columns) == 1 else map(", ".join, columns.values())
        yield "| " + " | ".join(["What happens", *heads]) + " |"
        yield "|---" * (len(columns) + 1) + "|"
        for ending, first, *others in zip(endings, *columns, strict=True):
            others = ["same as prefork" if cell and cell == first else cell for cell in others]
            yield "| " + " | ".join([_name(ending), first, *others]) + " |"
        yield ""


def _name(ending: Ending) -> str:
    label = LABELS.get(ending.name, ending.name).replace(", late, ", ", late acknowledgement, ")
    label = re.sub(r"\bchild\b", "pool process", label)
    return label + (f" (since Celery {ending.since})" if ending.since != "5.4" else "")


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
