"""``brokers.md``, generated from the table that the tests use. Run this file to print it."""

from __future__ import annotations

from collections.abc import Iterator

from support.tables.brokers import BROKERS, MISHAPS

INTRODUCTION = """\
# Every broker

This page shows what happens to tasks that have to wait for their lock, for each broker and kind of
queue. Every case uses two workers and one of these set-ups:

| Broker | Set-up |
|---|---|
{brokers}

In every case, only one instance of the task runs at a time, no message is duplicated, and no
message is left behind in the broker. [Brokers](../../../docs/operations/brokers.md) explains how to
configure each broker, and where tasks wait.
"""

OUTRO = """\
## How it is tested

All {count} cases are tested with two real workers, and with a separate Redis server for the locks.
Redis and RabbitMQ are real servers, and every RabbitMQ case is tested on versions 3.10, 4.0 and
4.3. Amazon SQS is emulated by moto, so no test has run against AWS.

This page is generated. To update it, run
`PYTHONPATH=tests python -m support.tables.brokers_page > tests/support/tables/brokers.md`.
"""

#: The names of the cases are also test ids. The page shows these titles instead.
TITLES = {
    "the lock Redis is away": "The Redis that stores the locks is down",
    "memory is short": "RabbitMQ is low on memory",
    "workers may not send": "Workers are not allowed to send messages",
}


def page() -> str:
    """The whole page."""
    introduction = INTRODUCTION.format(
        brokers="\n".join(f"| {broker.name} | {broker.explanation} |" for broker in BROKERS),
    )
    count = sum(len(mishap.outcomes) for mishap in MISHAPS)
    return "\n".join([introduction, *_tables(), OUTRO.format(count=count)])


def _tables() -> Iterator[str]:
    for mishap in MISHAPS:
        title = TITLES.get(mishap.name, mishap.name[0].upper() + mishap.name[1:])
        if " " not in mishap.name:  # the value of a task option
            title = f"`{mishap.name}`"
        yield f"## {title}\n\n{mishap.story}\n"
        yield "| Broker | Outcome |"
        yield "|---|---|"
        for name, outcome in mishap.outcomes.items():
            yield f"| {name} | {outcome.text} |"
        yield ""


if __name__ == "__main__":
    print(page(), end="")
