"""Waiting for what other processes do: until a condition holds, with a deadline."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")

#: Seconds until a wait gives up. Only a fault takes them. A RabbitMQ that starts in 5 s has taken
#: 43 s on a machine with eight times the work.
DEADLINE = 120.0
#: Seconds that a lock lives in these tests if its task says nothing: no wait can see it go only
#: because it ran out, not even if it was not renewed for a third of that time.
LOCK_TTL = 3 * DEADLINE
#: Seconds that a lock lives if a test waits until it expires. A busy machine still renews it in
#: time, which is due after a third of them.
SHORT_TTL = 9.0


def wait_until(condition: Callable[[], T], what: str, timeout: float = DEADLINE) -> T:
    """Call ``condition`` until its answer is true, and return that answer.

    Raises:
        AssertionError: It was not within ``timeout`` seconds; the message says ``what``.
    """
    deadline = time.monotonic() + timeout
    while True:
        # Taken before the look: what comes true in time is no failure if one looks late.
        is_last_look = time.monotonic() >= deadline
        if answer := condition():
            return answer
        assert not is_last_look, f"After {timeout:g} s still not so: {what}"
        time.sleep(0.01)
