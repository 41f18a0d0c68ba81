"""Without remote control, a holder's renewals are all that shows whether it lives."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from celery_singleton_lock import Holder
from celery_singleton_lock.inspection import liveness

pytestmark = pytest.mark.lengthy


@pytest.mark.parametrize("is_alive", [True, False])
@pytest.mark.parametrize("ttl", [1, 1.5, 30, 3600])
def test_watching_detects_a_live_holder_at_any_point_of_its_renewal_cycle(
    app, monkeypatch, ttl, is_alive
):
    app.conf.worker_enable_remote_control = False
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    clock.sleep = lambda seconds: setattr(clock, "now", clock.now + seconds)
    monkeypatch.setattr(liveness, "time", clock)

    def look():
        left = ttl - (clock.now % (ttl / 3) if is_alive else clock.now)
        holder = Holder("id", "worker", 1, 0.0, 1, "held", left)
        return SimpleNamespace(key="singleton:{1}:1:report:0", holder=holder, workflow=None)

    for step in range(20):
        clock.now = step / 20 * ttl / 3
        found = liveness.RunStates(app, [], 0).watched(look(), look)

        assert found == (liveness.RUNS if is_alive else liveness.DEAD), step
