"""A pytest plug-in: a test run ends with a line that says what it has run, and on what."""

from __future__ import annotations

import platform
import subprocess
from collections.abc import Sequence
from importlib.metadata import version
from pathlib import Path
from typing import Any

import pytest

import rabbitmq_server
from redis_server import RedisServerNotFound, given_url, server_binary

#: How many tests the options have left out, in this process or in those of pytest-xdist.
LEFT_OUT = pytest.StashKey[int]()


def pytest_configure(config: pytest.Config) -> None:
    config.stash[LEFT_OUT] = 0


class LeftOut:
    """Counts in the process that collects."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config

    def pytest_deselected(self, items: Sequence[pytest.Item]) -> None:
        self._config.stash[LEFT_OUT] += len(items)


def pytest_sessionstart(session: pytest.Session) -> None:
    session.config.pluginmanager.register(LeftOut(session.config))


def pytest_sessionfinish(session: pytest.Session) -> None:
    if hasattr(session.config, "workeroutput"):
        session.config.workeroutput["left_out"] = session.config.stash[LEFT_OUT]


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any) -> None:
    """Each process of pytest-xdist collects the same."""
    reported = getattr(node, "workeroutput", {}).get("left_out", 0)
    node.config.stash[LEFT_OUT] = max(reported, node.config.stash[LEFT_OUT])


def pytest_terminal_summary(terminalreporter: Any, config: pytest.Config) -> None:
    ran = sum(len(terminalreporter.stats.get(each, ())) for each in ("passed", "failed"))
    left_out = config.stash[LEFT_OUT]
    others = "" if not left_out else f" of {ran + left_out:,}"
    terminalreporter.write_line(f"Ran {ran:,}{others} tests with {', '.join(_versions())}")


def _versions() -> list[str]:
    libraries = [f"{name} {version(name)}" for name in ("celery", "kombu", "redis")]
    return [f"Python {platform.python_version()}", *libraries, _server(), *_rabbitmq()]


def _server() -> str:
    if given_url():
        return "the Redis of SINGLETON_REDIS_URL"
    try:
        reported = subprocess.run([server_binary(), "--version"], capture_output=True, text=True)
    except RedisServerNotFound:
        return "no Redis server"
    return " ".join(reported.stdout.split()[:3])  # Redis server v=7.0.15


def _rabbitmq() -> list[str]:
    if rabbitmq_server.given_url():
        return ["the RabbitMQ of SINGLETON_RABBITMQ_URL"]
    program = rabbitmq_server.server_program()
    # It would need an Erlang, and a second, to say so itself
    folders = Path(program).parents[1].glob("lib/rabbitmq_server-*") if program else ()
    return [f"RabbitMQ {each.name.partition('-')[2]}" for each in folders]
