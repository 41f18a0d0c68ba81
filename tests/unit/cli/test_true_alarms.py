"""Commands report a holder that hangs or has died, and no healthy one."""

from __future__ import annotations

import json
import time

import pytest

from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.inspection.descriptions import MOST_NAMED
from celery_singleton_lock.locking.stores.base import Claim
from celery_singleton_lock.locking.stores.memory import MemoryStore
from support.unit.cli_of_one_app import HERE

LOOKS = [("list",), ("holder", "buy", "anvil"), ("why", "a")]


@pytest.fixture
def store(app):
    """Its clock follows a patched ``time.time``."""
    store = AppLocks.of(app).store = MemoryStore(clock=lambda: time.time())
    store.is_shared_between_processes = True
    return store


@pytest.mark.parametrize("words", LOOKS)
@pytest.mark.parametrize("then", ["free", "the next run", "a minimum hold", "never released"])
def test_a_run_that_ends_while_its_worker_is_asked_is_not_dead(
    singleton_says, app, take, store, words, then
):
    key = take("a")

    def answer(**_):
        if then != "never released":
            store.release(key, "by-a", 600 if then == "a minimum hold" else 0)
        if then == "the next run":
            take("b")
        return {}

    app.control.say["query_task"] = {HERE: answer}

    _, said = singleton_says(*words, "--json")

    assert f'"is_alive": {json.dumps(then != "never released")}' in said


@pytest.fixture
def doctor_after(singleton_says, store, monkeypatch):
    """What ``doctor`` says of holders that are so many seconds old."""
    real_time = time.time

    def doctor_after(seconds):
        for status in store.statuses("singleton:"):
            store.renew_many([Claim(status.key, f"by-{status.holder.task_id}", 100_000)])
        monkeypatch.setattr(time, "time", lambda: real_time() + seconds)
        found = json.loads(singleton_says("doctor", "--json")[1])
        return [concern for concern in found["concerns"] if "may be hanging" in concern]

    return doctor_after


def test_doctor_reports_a_run_that_is_past_its_time_limit(doctor_after, take):
    take("a")

    assert doctor_after(0) == []
    (concern,) = doctor_after(600)

    assert f"task a on {HERE} (pid 7). It has been running for 10m" in concern
    assert "control terminate SIGTERM a" in concern


def test_doctor_goes_by_the_limit_that_the_worker_reports(doctor_after, take, app):
    take("a")
    usual = app.control.say["singleton_parked"][HERE]

    def answer(**arguments):
        return {"setup": {**usual(**arguments)["setup"], "allowed_times": {"a": 900}}}

    app.control.say["singleton_parked"][HERE] = answer

    assert doctor_after(600) == []
    assert len(doctor_after(1000)) == 1


def test_doctor_names_only_the_oldest_of_many_and_no_idle_manual_lock(doctor_after, take):
    take("", "manual")
    for number in range(MOST_NAMED + 40):
        take(f"run-{number}", number)

    *named, rest = doctor_after(7200)

    assert len(named) == MOST_NAMED
    assert "run-0 " in named[0]
    assert rest.startswith("40 more holders")
