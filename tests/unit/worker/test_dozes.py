"""When a process that dozes has to report its waiting runs again."""

from __future__ import annotations

import pytest

from celery_singleton_lock.locking.stores.base import Doze
from celery_singleton_lock.worker.waiting.dozes import EARLY, Dozes
from support.fake_clock import FakeClock


def test_a_doze_counts_from_its_report_and_is_renewed_with_those_that_are_half_over():
    dozes = Dozes(clock := FakeClock())
    for key in "abc":
        dozes.ask(key)
        clock.advance(3.0)
        dozes.begin(key, Doze(8.0))

    assert dozes.due("abcd") == ["a", "d"]
    assert dozes.half_over("abcd") == ["a", "b"]
    assert dozes.left("bcd") == pytest.approx(2.0 - EARLY)
    assert dozes.left("d") is None


def test_a_wakeup_that_overtakes_the_reply_to_a_report_still_ends_the_doze():
    dozes = Dozes(FakeClock())

    dozes.ask("a")
    dozes.end("a")
    dozes.begin("a", Doze(8.0))

    assert dozes.due("a") == ["a"]


def test_the_longer_of_two_alert_periods_applies():
    dozes, asked = Dozes(clock := FakeClock()), []

    dozes.end("a", alert_for=3.0)
    dozes.end("a", alert_for=1.0)
    for _ in range(3):
        clock.advance(1.0)
        asked.append(dozes.ask("a"))

    assert asked == [False, False, True]
