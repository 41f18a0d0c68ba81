"""A pytest plug-in: a test run ends by saying what it skipped or excused, and its versions."""

from __future__ import annotations

import platform
import subprocess
from collections import Counter, defaultdict
from collections.abc import Iterator
from importlib.metadata import version
from pathlib import Path
from typing import Any, NamedTuple

from redis_program import server_binary
from redis_server import given_url
from support.started import rabbitmq_server


def pytest_terminal_summary(terminalreporter: Any) -> None:
    stats = terminalreporter.stats
    # pytest's own summary has a line for each place, which buries the one thing to install.
    reasons = Counter(
        skip.longrepr[2].removeprefix("Skipped: ") for skip in stats.get("skipped", ())
    )
    for reason, count in reasons.most_common():
        terminalreporter.write_line(f"Skipped {count:,}: {reason}")
    ran = [*stats.get("passed", ()), *stats.get("failed", ())]
    for line in excuse_lines(ran):
        terminalreporter.write_line(line)
    terminalreporter.write_line(f"Ran {len(ran):,} tests with {', '.join(_versions())}")


class _Use(NamedTuple):
    times: int
    calls: int
    test: str


def excuse_lines(reports: list[Any]) -> Iterator[str]:
    """How often each excuse of ``invariants`` has applied in these tests.

    A sum could hide a small test whose calls were all excused, so the highest share is shown too.
    """
    by_excuse = defaultdict(list)
    for report in reports:
        recorded = dict(report.user_properties)
        for excuse, times in recorded.get("excuses", {}).items():
            by_excuse[excuse].append(_Use(times, recorded["calls"], report.head_line))
    for excuse, uses in by_excuse.items():
        times = sum(use.times for use in uses)
        calls = sum(use.calls for use in uses)
        yield f"Excused {times:,} in {calls:,} calls: {excuse}"
        if times:
            most = max(uses, key=lambda use: use.times / use.calls)
            yield f"    highest share: {most.times:,} in {most.calls:,} calls of {most.test}"


def _versions() -> list[str]:
    libraries = [f"{name} {version(name)}" for name in ("celery", "kombu", "redis")]
    return [f"Python {platform.python_version()}", *libraries, _server(), *_rabbitmq()]


def _server() -> str:
    if given_url():
        return "the Redis of SINGLETON_REDIS_URL"
    reported = subprocess.run([server_binary(), "--version"], capture_output=True, text=True)
    return " ".join(reported.stdout.split()[:3])  # Redis server v=7.0.15


def _rabbitmq() -> list[str]:
    if rabbitmq_server.given_url():
        return ["the RabbitMQ of SINGLETON_RABBITMQ_URL"]
    program = rabbitmq_server.server_program()
    # It would need an Erlang, and a second, to say so itself
    folders = Path(program).parent.parent.glob("lib/rabbitmq_server-*") if program else ()
    return [f"RabbitMQ {folder.name.partition('-')[2]}" for folder in folders]
