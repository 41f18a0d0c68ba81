"""A pytest plug-in that moves garbage collections from within tests to the time between them.

No full collection starts by itself during a test. It stops all threads of the process, including a
proxy in front of Redis and the thread that renews leases, for up to three seconds on a busy
machine. That is longer than the time limit of a Redis command, and than many tests' leases.

During a unit test no collection starts at all, because each one runs Python code: finalizers, and a
callback of Hypothesis. That code would swallow an error that the test raises from a signal, or add
to the calls that the test counts.
"""

from __future__ import annotations

import gc
from collections.abc import Generator
from pathlib import Path

import pytest

UNIT_TESTS = Path(__file__).parents[1] / "unit"
#: Collections of the middle generation between two full ones.
FULL_AFTER = 100
#: The largest threshold that Python accepts.
NEVER = 2**31 - 1


def pytest_configure(config: pytest.Config) -> None:
    if not _has_long_tests(config):
        young, middle, _ = gc.get_threshold()
        gc.set_threshold(young, middle, NEVER)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    gc.disable()  # importing the tests makes many objects, but little garbage
    try:
        return (yield)
    finally:
        gc.enable()


def pytest_collection_finish() -> None:
    gc.freeze()  # modules and test items stay to the end, so no collection need look at them


@pytest.hookimpl(tryfirst=True)  # before the test's fixtures start anything
def pytest_runtest_setup() -> None:
    if gc.get_count()[2] >= FULL_AFTER:
        gc.collect()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, None, None]:
    if item.path.is_relative_to(UNIT_TESTS) and not _has_long_tests(item.config):
        gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


def _has_long_tests(config: pytest.Config) -> bool:
    """Whether one test may take hours. Its garbage would then fill the memory."""
    return config.getoption("long") or config.getoption("hypothesis_profile") == "thorough"
