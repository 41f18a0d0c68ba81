"""While a flood of runs finds all locks held, a worker reads on, and reports them afterwards."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from celery_singleton_lock.worker.waiting.contention import (
    CONTENDED_FOR,
    MOST_UNREPORTED,
    REFUSED_IN_A_ROW,
    REPORTED_TOGETHER_AFTER,
    SAMPLE,
    Contention,
)
from support.fake_clock import FakeClock

#: So many steps take twice as long as locks count as held without news.
STEPS = int(2 * CONTENDED_FOR / REPORTED_TOGETHER_AFTER)


@pytest.fixture
def flood():
    clock, contended, reported, keys = FakeClock(), Contention(), [], []
    for _ in range(REFUSED_IN_A_ROW):
        contended.note_refusal(clock())

    def goes_on(runs, steps=1):
        for _ in range(steps):
            for _ in range(runs):
                keys.append(f"lock-{len(keys)}")
                contended.put_off(keys[-1])
            clock.advance(REPORTED_TOGETHER_AFTER)
            reported.extend(contended.due_reports(clock())[0])

    return SimpleNamespace(**locals())


def test_only_a_sample_of_waiting_runs_is_reported_until_the_flood_ends(flood):
    flood.goes_on(200, STEPS)
    assert len(flood.reported) == SAMPLE * STEPS

    flood.goes_on(0, 2)

    assert sorted(flood.reported) == sorted(flood.keys)


def test_a_short_stall_of_the_worker_does_not_end_a_flood(flood):
    for runs in (200, 200, 0, 200):
        flood.goes_on(runs)

    assert len(flood.reported) == 4 * SAMPLE


def test_all_waiting_runs_are_reported_as_soon_as_one_lock_is_free(flood):
    flood.goes_on(200, 3)

    flood.contended.note_free_lock()
    flood.goes_on(200)

    assert sorted(flood.reported) == sorted(flood.keys)


def test_an_endless_flood_leaves_a_bounded_number_of_runs_unreported(flood):
    flood.goes_on(1000, STEPS)

    assert set(flood.keys[:-MOST_UNREPORTED]) <= set(flood.reported)
