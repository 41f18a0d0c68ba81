"""A stopped clock for callers and workers too, and not only for the store."""

from __future__ import annotations

import time


def show_everywhere(clock, monkeypatch):
    """Set a store's clock to the present, have ``time.time()`` show it, and return it."""
    clock.advance(int(time.time()) - clock.now)
    monkeypatch.setattr(time, "time", clock)
    monkeypatch.setattr(time, "time_ns", lambda: round(clock() * 1_000_000) * 1000)
    return clock
