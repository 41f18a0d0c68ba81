"""While a flood of runs finds all locks held, a worker reads on, and reports them afterwards."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from celery_singleton_lock.worker.waiting import contention
from celery_singleton_lock.worker.waiting.contention import CONTENDED_FOR, ContendedLocks
from celery_singleton_lock.worker.waiting.flood import (
    MOST_UNREPORTED,
    REPORTED_TOGETHER_AFTER,
    FloodReports,
)
from celery_singleton_lock.worker.waiting.report import REPORTED
from fake_clock import FakeClock
from parked_fleet import Timer

#: So many steps take twice as long as locks count as held without news.
STEPS = int(2 * CONTENDED_FOR / REPORTED_TOGETHER_AFTER)


@pytest.fixture
def flood(monkeypatch):
    clock, reported, keys = FakeClock(), [], []
    monkeypatch.setattr(contention, "time", SimpleNamespace(monotonic=clock))
    timer, contended = Timer(clock), ContendedLocks()
    reporter = SimpleNamespace(report=lambda *keys: reported.extend(keys))
    reports = FloodReports(nullcontext(), timer, contended, reporter)
    contended.add_all()

    def goes_on(runs, steps=1):
        for _ in range(steps):
            for _ in range(runs):
                keys.append(f"lock-{len(keys)}")
                reports.add(keys[-1])
            clock.advance(REPORTED_TOGETHER_AFTER)
            timer.fire()

    return SimpleNamespace(**locals())


def test_only_a_sample_of_waiting_runs_is_reported_until_the_flood_ends(flood):
    flood.goes_on(200, STEPS)
    assert len(flood.reported) == REPORTED * STEPS

    flood.goes_on(0, 2)

    assert sorted(flood.reported) == sorted(flood.keys)


def test_a_short_stall_of_the_worker_does_not_end_a_flood(flood):
    for runs in (200, 200, 0, 200):
        flood.goes_on(runs)

    assert len(flood.reported) == 4 * REPORTED


def test_all_waiting_runs_are_reported_as_soon_as_one_lock_is_free(flood):
    flood.goes_on(200, 3)

    flood.contended.note_free_lock()
    flood.goes_on(200)

    assert sorted(flood.reported) == sorted(flood.keys)


def test_an_endless_flood_leaves_a_bounded_number_of_runs_unreported(flood):
    flood.goes_on(1000, STEPS)

    assert set(flood.keys[:-MOST_UNREPORTED]) <= set(flood.reported)
