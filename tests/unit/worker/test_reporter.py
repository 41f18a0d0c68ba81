"""The threads that tell the store who waits, and hear who is called."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from celery_singleton_lock.app.background import BackgroundJobs
from celery_singleton_lock.errors import StoreError
from celery_singleton_lock.locking.stores.base import Doze, ParkedRun
from celery_singleton_lock.locking.stores.memory import MemoryStore
from celery_singleton_lock.worker.waiting import reporter as mailbox
from fake_clock import FakeClock
from waiting import wait_until

KEY = "singleton:{7}:1:report:42"


@pytest.mark.parametrize("verb", ["park", "await_call"])
def test_an_error_that_nobody_expects_ends_no_thread(monkeypatch, verb):
    # Given a store that fails once in a way of its own
    store, heard = MemoryStore(), []
    works = getattr(store, verb)

    def fail_once(*args):
        setattr(store, verb, works)
        raise KeyError(verb)

    setattr(store, verb, fail_once)
    monkeypatch.setattr(mailbox, "HEARTBEAT_INTERVAL", 0.01)
    locks = SimpleNamespace(store=store, background=BackgroundJobs())

    # When a run waits for a free lock
    calls = mailbox.WaitReporter(
        locks,
        "here",
        lambda _: ([ParkedRun(1, "a", "task")], False, 1),
        lambda *call: heard.append(call),
    )
    calls.report(KEY)

    # Then it is called all the same
    def was_woken_without_slot():
        calls.report(KEY)
        return (KEY, "a") in heard

    wait_until(was_woken_without_slot, "it is called")
    calls.close()


def test_a_report_that_is_asked_for_after_a_decline_comes_after_it(monkeypatch):
    # The store ignores a run in a report while it has a seat, and forgets it with that seat.
    store, background, heard = MemoryStore(), [], []
    store.park = lambda parked: heard.extend("report" for _ in parked)
    store.decline = lambda *_: heard.append("decline")
    monkeypatch.setattr(
        mailbox, "time", SimpleNamespace(monotonic=FakeClock(), sleep=lambda _: None)
    )
    locks = SimpleNamespace(store=store, background=SimpleNamespace(run=background.append))
    calls = mailbox.WaitReporter(locks, "here", lambda _: ([], False, 0), lambda *_: None)

    calls.report(KEY)
    calls.decline(KEY, "3.a")
    calls.report(KEY)
    calls.report(KEY)
    for job in background:
        job()

    assert heard == ["report", "decline", "report"]


@pytest.mark.parametrize("how", ["the store is away", "the lock is paused"])
def test_it_is_known_how_long_nobody_could_have_the_lock_while_somebody_waited(monkeypatch, how):
    # Given a store that answers, is away or has the lock paused for a minute, and answers again
    clock, store = FakeClock(), MemoryStore()
    monkeypatch.setattr(mailbox, "time", SimpleNamespace(monotonic=clock, sleep=lambda _: None))
    background = SimpleNamespace(run=lambda job: job())
    locks, told = SimpleNamespace(store=store, background=background), []
    waiting = [ParkedRun(1, "a", "task")], True, 1
    calls = mailbox.WaitReporter(locks, "here", lambda _: waiting, lambda *_: None)
    monkeypatch.setattr(calls, "_listen_for", lambda *_, **__: None)

    def tell(seconds):
        clock.advance(seconds)
        calls.report(KEY)
        told.append((calls.out_of_reach_for(KEY), calls.is_out_of_reach(KEY)))

    def be_away(_):
        raise StoreError("away")

    tell(30)
    works = store.park
    if how == "the store is away":
        store.park = be_away
    else:
        store.pause(KEY, "ann", 7, 600.0)
    tell(0)
    tell(20)
    tell(40)
    store.resume(KEY)
    store.park = works
    tell(5)
    tell(30)

    assert told == [(0, False), (0, True), (20, True), (60, True), (65, False), (65, False)]


@pytest.mark.parametrize(("fails_after", "away_for"), [(0.0, 0.0), (2.0, 9.0)])
def test_only_a_silent_store_may_have_been_away_for_a_whole_doze(
    monkeypatch, fails_after, away_for
):
    clock, store = FakeClock(), MemoryStore()
    monkeypatch.setattr(mailbox, "time", SimpleNamespace(monotonic=clock, sleep=lambda _: None))
    locks = SimpleNamespace(store=store, background=SimpleNamespace(run=lambda job: job()))
    calls = mailbox.WaitReporter(locks, "here", lambda _: ([], False, 0), lambda *_: None)

    def fail(_):
        clock.advance(fails_after)
        raise StoreError("away")

    store.park_and_doze = lambda _: {KEY: Doze(8.0)}
    calls.report(KEY)
    clock.advance(7.0)
    store.park_and_doze = fail
    calls.report(KEY)

    assert calls.out_of_reach_for(KEY) == away_for


@pytest.mark.parametrize(("is_refused", "warnings"), [(True, 2), (False, 0)])
def test_each_spell_of_refusals_is_one_warning_and_an_outage_is_none(
    monkeypatch, caplog, is_refused, warnings
):
    store, clock = MemoryStore(), FakeClock()
    store.park = store.park_and_doze = Mock(side_effect=StoreError("No", is_refused=is_refused))
    monkeypatch.setattr(mailbox, "time", SimpleNamespace(monotonic=clock, sleep=lambda _: None))
    locks = SimpleNamespace(store=store, background=SimpleNamespace(run=lambda job: job()))
    calls = mailbox.WaitReporter(locks, "here", lambda _: ((), False, 0), print)

    for part in (0.9, 0.9, 0.9, 1.1, 0.9):
        clock.advance(part * mailbox.WARNS_AGAIN_AFTER)
        calls.report(KEY)

    assert [each.levelname for each in caplog.records].count("WARNING") == warnings
