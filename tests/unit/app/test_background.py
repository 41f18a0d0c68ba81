"""The worker's main loop does not wait for the lock store."""

from __future__ import annotations

import os
import threading

import pytest

from celery_singleton_lock.app import background
from celery_singleton_lock.app.background import BackgroundJobs
from celery_singleton_lock.thread_safety.mutexes import SignalSafeEvent

LONG = 10.0


@pytest.fixture(autouse=True)
def short_wait(monkeypatch):
    monkeypatch.setattr(background, "BRIEF_WAIT", 0.02)


@pytest.fixture
def runner():
    return BackgroundJobs()


@pytest.fixture
def hang():
    """What a store does that does not answer, until the test is over."""
    answers = threading.Event()
    yield lambda: answers.wait(LONG)
    answers.set()


def test_jobs_are_run_in_their_order_in_another_thread(runner):
    done = []

    def note(number):
        done.append((number, threading.current_thread() is threading.main_thread()))

    for number in range(3):
        last = runner.run(lambda number=number: note(number))

    assert last.wait(LONG)
    assert done == [(0, False), (1, False), (2, False)]


def test_a_job_that_fails_is_logged_and_the_next_one_runs(runner, caplog):
    def fail():
        raise KeyError("a fault of ours")

    runner.run(fail)

    assert runner.run(lambda: None).wait(LONG)
    assert "a fault of ours" in caplog.text


def test_run_and_wait_briefly_waits_for_its_job(runner, monkeypatch):
    monkeypatch.setattr(background, "BRIEF_WAIT", LONG)
    done = []

    runner.run_and_wait_briefly(lambda: done.append(1))

    assert done == [1]


def test_a_store_that_hangs_is_waited_for_once(runner, hang, monkeypatch):
    waits = []
    wait = SignalSafeEvent.wait

    def count(self, seconds):
        waits.append(seconds)
        return wait(self, seconds)

    monkeypatch.setattr(SignalSafeEvent, "wait", count)

    for _ in range(100):
        runner.run_and_wait_briefly(hang)

    assert len(waits) == 1


def test_a_store_that_recovers_is_waited_for_again(runner, monkeypatch):
    answers = threading.Event()
    runner.run_and_wait_briefly(lambda: answers.wait(LONG))
    assert not runner._is_prompt

    monkeypatch.setattr(background, "BRIEF_WAIT", LONG)
    answers.set()

    assert runner.run(lambda: None).wait(LONG)
    runner.run_and_wait_briefly(lambda: None)
    assert runner._is_prompt


def test_a_process_that_ends_waits_for_unfinished_jobs(runner, monkeypatch):
    started, answers, finished = threading.Event(), threading.Event(), []
    runner.run(lambda: started.set() or finished.append(answers.wait(LONG)))
    assert started.wait(LONG)
    monkeypatch.setattr(background, "LONGEST_WAIT_AT_EXIT", 0.01)

    runner.finish()  # not for ever
    assert not finished
    answers.set()
    monkeypatch.setattr(background, "LONGEST_WAIT_AT_EXIT", LONG)
    runner.finish()

    assert finished == [True]


def test_a_forked_child_does_not_wait_for_its_parents_jobs(runner, hang, monkeypatch):
    runner.run(hang)
    pid = os.getpid()
    monkeypatch.setattr(os, "getpid", lambda: pid + 1)
    monkeypatch.setattr(SignalSafeEvent, "wait", lambda *_: pytest.fail("it waited"))

    runner.finish()
