"""A pytest plug-in that runs full garbage collections between tests, and never during one.

A collection stops all threads of the process, including a proxy in front of Redis and the thread
that renews leases. A full one visits every object of pytest, and takes up to three seconds on a
busy machine. That is longer than the time limit of a Redis command, and than many tests' leases.
"""

from __future__ import annotations

import gc

import pytest

#: Collections of the middle generation between two full ones.
FULL_AFTER = 100
#: The largest threshold that Python accepts.
NEVER = 2**31 - 1


def pytest_configure(config: pytest.Config) -> None:
    # In these runs one test can take hours, and its garbage would fill the memory.
    if config.getoption("long") or config.getoption("hypothesis_profile") == "thorough":
        return
    young, middle, _ = gc.get_threshold()
    gc.set_threshold(young, middle, NEVER)


@pytest.hookimpl(tryfirst=True)  # before the test's fixtures start anything
def pytest_runtest_setup() -> None:
    if gc.get_count()[2] >= FULL_AFTER:
        gc.collect()
