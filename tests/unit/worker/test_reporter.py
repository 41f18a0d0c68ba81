"""The threads that report parked runs to the store, and receive their wake-ups."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from celery_singleton_lock.app.background import BackgroundJobs
from celery_singleton_lock.errors import StoreError
from celery_singleton_lock.locking.stores.base import Doze, ParkedRun
from celery_singleton_lock.locking.stores.memory import MemoryStore
from celery_singleton_lock.worker.waiting import reporter as reporter_module
from support.fake_clock import FakeClock
from support.waiting import wait_until

KEY = "singleton:{7}:1:report:42"


@pytest.mark.parametrize("verb", ["park", "await_call"])
def test_an_unexpected_error_does_not_kill_the_reporter_threads(monkeypatch, verb):
    # Given a store that fails once in a way of its own
    store, received = MemoryStore(), []
    works = getattr(store, verb)

    def fail_once(*args):
        setattr(store, verb, works)
        raise KeyError(verb)

    setattr(store, verb, fail_once)
    monkeypatch.setattr(reporter_module, "HEARTBEAT_INTERVAL", 0.01)
    locks = SimpleNamespace(store=store, is_ready=lambda: True, background=BackgroundJobs())

    # When a run waits for a free lock
    reporter = reporter_module.WaitReporter(
        locks,
        "here",
        lambda _: ([ParkedRun(1, "a", "task")], False, 1),
        lambda *wakeup: received.append(wakeup),
    )
    reporter.report(KEY)

    # Then it is woken all the same
    def is_woken():
        reporter.report(KEY)
        return (KEY, "a") in received

    wait_until(is_woken, "it is woken")
    reporter.close()


def test_a_report_requested_after_a_decline_is_sent_after_it(monkeypatch):
    # The store ignores a run in a report while it has a seat, and forgets it with that seat.
    store, background, received = MemoryStore(), [], []
    store.park = lambda parked: received.extend("report" for _ in parked)
    store.decline = lambda *_: received.append("decline")
    monkeypatch.setattr(
        reporter_module, "time", SimpleNamespace(monotonic=FakeClock(), sleep=lambda _: None)
    )
    locks = SimpleNamespace(
        store=store, is_ready=lambda: True, background=SimpleNamespace(run=background.append)
    )
    reporter = reporter_module.WaitReporter(
        locks, "here", lambda _: ([], False, 0), lambda *_: None
    )

    reporter.report(KEY)
    reporter.decline(KEY, "3.a")
    reporter.report(KEY)
    reporter.report(KEY)
    for job in background:
        job()

    assert received == ["report", "decline", "report"]


@pytest.mark.parametrize("how", ["the store is down", "the lock is paused"])
def test_the_reporter_measures_the_time_spent_in_outages_and_pauses(monkeypatch, how):
    # Given a store that answers, is down or has the lock paused for a minute, and answers again
    clock, store = FakeClock(), MemoryStore()
    monkeypatch.setattr(
        reporter_module, "time", SimpleNamespace(monotonic=clock, sleep=lambda _: None)
    )
    background = SimpleNamespace(run=lambda job: job())
    locks, seen = SimpleNamespace(store=store, is_ready=lambda: True, background=background), []
    waiting = [ParkedRun(1, "a", "task")], True, 1
    reporter = reporter_module.WaitReporter(locks, "here", lambda _: waiting, lambda *_: None)
    monkeypatch.setattr(reporter, "_listen_for", lambda *_, **__: None)

    def report_after(seconds):
        clock.advance(seconds)
        reporter.report(KEY)
        seen.append((reporter.out_of_reach_for(KEY), reporter.is_out_of_reach(KEY)))

    def be_down(_):
        raise StoreError("down")

    report_after(30)
    works = store.park
    if how == "the store is down":
        store.park = be_down
    else:
        store.pause(KEY, "ann", 7, 600.0)
    report_after(0)
    report_after(20)
    report_after(40)
    store.resume(KEY)
    store.park = works
    report_after(5)
    report_after(30)

    assert seen == [(0, False), (0, True), (20, True), (60, True), (65, False), (65, False)]


@pytest.mark.parametrize(("fails_after", "down_for"), [(0.0, 0.0), (2.0, 9.0)])
def test_a_doze_counts_as_outage_time_only_if_the_store_times_out(
    monkeypatch, fails_after, down_for
):
    clock, store = FakeClock(), MemoryStore()
    monkeypatch.setattr(
        reporter_module, "time", SimpleNamespace(monotonic=clock, sleep=lambda _: None)
    )
    locks = SimpleNamespace(
        store=store, is_ready=lambda: True, background=SimpleNamespace(run=lambda job: job())
    )
    reporter = reporter_module.WaitReporter(
        locks, "here", lambda _: ([], False, 0), lambda *_: None
    )

    def fail(_):
        clock.advance(fails_after)
        raise StoreError("down")

    store.park_and_doze = lambda _: {KEY: Doze(8.0)}
    reporter.report(KEY)
    clock.advance(7.0)
    store.park_and_doze = fail
    reporter.report(KEY)

    assert reporter.out_of_reach_for(KEY) == down_for
