"""A clock that tests move themselves."""

from __future__ import annotations


class FakeClock:
    """Callable like ``time.monotonic``; starts at a time that is not zero."""

    def __init__(self, now: float = 1_000.0) -> None:
        self.now = now

    def __call__(self) -> float:
        return self.now

    def advance(self, seconds: float) -> None:
        """Let time pass."""
        self.now += seconds
