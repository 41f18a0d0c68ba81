"""A pytest plug-in that puts each test in its tier, and runs only a share of a long part."""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path
from typing import Any
from zlib import crc32

import pytest
from hypothesis import is_hypothesis_test

TESTS = Path(__file__).parents[1]
#: How tox.ini selects the first tier.
FIRST_TIER = "quick and not nightly"
_IS_NIGHTLY_LEFT_OUT = pytest.StashKey[bool]()
#: The parts of the nightly tier that are chosen by a mark. tests/README.md describes them.
NIGHTLY_PARTS = (
    "accidents",
    "order",
    "failovers",
    "releases",
    "hosted",
    "sqs",
    "browser",
    "tenants",
    "schedulers",
    "mishaps",
    "model",
    "slow",
)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--shard",
        type=shard,
        default="1/1",
        help="runs a share of the files, such as 2/3 for the second of three",
    )


def pytest_configure(config: pytest.Config) -> None:
    """Leave out the nightly tier, unless ``-m``, ``--long`` or the name of a test asks for it."""
    marks = config.option.markexpr
    names_a_test = any("::" in argument for argument in config.args)
    if "nightly" in marks or config.option.long or names_a_test:
        return
    config.option.markexpr = f"({marks}) and not nightly" if marks else "not nightly"
    config.stash[_IS_NIGHTLY_LEFT_OUT] = True


def pytest_terminal_summary(terminalreporter: Any, config: pytest.Config) -> None:
    if _IS_NIGHTLY_LEFT_OUT in config.stash:
        terminalreporter.write_line(
            "Nightly cases are left out. To run those instead, add -m nightly"
        )


def shard(text: str) -> tuple[int, int]:
    number, count = map(int, text.split("/"))
    if not 1 <= number <= count:
        raise ValueError(text)
    return number, count


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    if not collection_path.match("test_*.py"):
        return None
    number, count = config.getoption("shard")
    if crc32(collection_path.name.encode()) % count != number - 1:
        return True
    # Otherwise each process would spend seconds on importing files that have nothing to run.
    if config.getoption("markexpr") == FIRST_TIER and not _may_be_quick(collection_path):
        return True
    return None


@cache
def _may_be_quick(path: Path) -> bool:
    text = path.read_text("utf-8")
    if path.is_relative_to(TESTS / "unit"):
        return not re.search(r"^pytestmark = .*mark\.lengthy", text, re.MULTILINE)
    return "mark.quick" in text or "QUICK" in text


@pytest.hookimpl(tryfirst=True)  # before pytest selects by marker
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if "sqs" in item.fixturenames:
            item.add_marker(pytest.mark.nightly(part="sqs"))
        if item.nodeid.startswith("tests/unit/"):
            item.add_marker("unit")
            if not _is_lengthy(item):
                item.add_marker("quick")
        elif item.nodeid.startswith("tests/contract/"):
            item.add_marker("contract")
        _check_that_some_job_runs(item)


def _is_lengthy(item: pytest.Function) -> bool:
    """In a fresh clone, Hypothesis takes seconds to start in each process."""
    return bool(item.get_closest_marker("lengthy")) or is_hypothesis_test(item.obj)


def _check_that_some_job_runs(item: pytest.Item) -> None:
    for mark in item.iter_markers("nightly"):
        if mark.kwargs.get("part") not in NIGHTLY_PARTS:
            raise pytest.UsageError(f"{item.nodeid}: nightly needs part= of {NIGHTLY_PARTS}")
    if item.get_closest_marker("quick") and not _may_be_quick(item.path):
        raise pytest.UsageError(f"{item.nodeid}: its own file has to say mark.quick or QUICK")
