from __future__ import annotations

import signal

import pytest
from celery.exceptions import SoftTimeLimitExceeded

from celery_singleton_lock.body import conflict as conflict_module
from support.waiting import DEADLINE


@pytest.fixture
def has_time(monkeypatch):
    """Who waits in its slot for a lock that is about to come does so on any busy machine."""
    monkeypatch.setattr(conflict_module, "MAX_BLOCKING_WAIT", DEADLINE)


@pytest.fixture
def soft_time_limit():
    """The handler of a child process of the pool, in this one."""

    def handler(number, frame):
        raise SoftTimeLimitExceeded

    before = signal.signal(signal.SIGUSR1, handler)
    yield handler
    signal.signal(signal.SIGUSR1, before)
