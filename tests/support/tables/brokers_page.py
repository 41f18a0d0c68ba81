"""``brokers.md``, from the table that the tests go by. Run this file to print it."""

from __future__ import annotations

from collections.abc import Iterator

from brokers import BROKERS, MISHAPS

INTRODUCTION = """\
# Every broker

Look up what happens to runs that wait for their lock, for each broker and kind of queue.

| Broker | Its queues |
|---|---|
{brokers}

In every case, one body runs at a time. No message is duplicated, and none is left over.
[Brokers](../../../docs/operations/brokers.md) says how to set them up, and where runs wait.
"""

OUTRO = """\
## How it is tested

A test plays all {count} cases with two real workers. The broker is a Redis, or a real RabbitMQ:
3.10, 4.0 and 4.3, each with all of its cases. Amazon SQS is emulated by moto; no test has run
against AWS. The locks have a Redis of their own.

This page is written by
`python tests/support/tables/brokers_page.py > tests/support/tables/brokers.md`.
"""


def page() -> str:
    """The whole page."""
    introduction = INTRODUCTION.format(
        brokers="\n".join(f"| {each.name} | {each.explanation} |" for each in BROKERS),
    )
    count = sum(len(each.outcomes) for each in MISHAPS)
    return "\n".join([introduction, *_tables(), OUTRO.format(count=count)])


def _tables() -> Iterator[str]:
    for mishap in MISHAPS:
        title = mishap.name[0].upper() + mishap.name[1:]
        if " " not in mishap.name:  # what a task can say
            title = f"`{mishap.name}`"
        yield f"## {title}\n\n{mishap.story}\n"
        yield "| Broker | Outcome |"
        yield "|---|---|"
        for name, outcome in mishap.outcomes.items():
            yield f"| {name} | {outcome.text} |"
        yield ""


if __name__ == "__main__":
    print(page(), end="")
