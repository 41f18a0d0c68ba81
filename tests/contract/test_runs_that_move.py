"""``why`` reads one place after the other. A run that moves on meanwhile is not lost."""

from __future__ import annotations

import pytest
from celery import states

from celery_singleton_lock.inspection.queues import Message, Queues
from celery_singleton_lock.locking.stores.base import Claimant
from support.contract.both_stores import store_by_real_clock as store
from support.reserving import reserve_as_before
from support.unit.cli_of_one_app import THERE, app, singleton_says, take

__all__ = ["app", "singleton_says", "store", "take"]


UNACKNOWLEDGED = [Message("a", "buy", "celery", due_in=3600.0)]


@pytest.fixture
def broker_has(monkeypatch):
    """Sets what the broker shows, and what happens to the run just before it is read."""

    def broker_has(messages, meanwhile=lambda: None):
        def find(*_):
            meanwhile()
            return messages

        monkeypatch.setattr(Queues, "can_be_read", lambda _: True)
        monkeypatch.setattr(Queues, "find", find)

    return broker_has


@pytest.fixture(params=["not reserved", "reserved"])
def key(request, app, store):
    """The lock key of the run ``a``, which has just been published."""
    key = app.tasks["buy"].lock("anvil").key
    if request.param == "reserved":
        reserve_as_before(store, key, Claimant("a", "publisher", 1), 60.0)
    app.control.say["query_task"] = app.control.say["scheduled"] = {THERE: {}}
    return key


@pytest.mark.parametrize("shown", [UNACKNOWLEDGED, []], ids=["unacknowledged", "nothing"])
@pytest.mark.parametrize(
    ("step", "text"),
    [
        ("fetched", f"waiting for a free worker process on {THERE}"),
        ("started", "The task has held"),
        ("ended", "The task finished with state SUCCESS"),
    ],
)
def test_why_finds_a_run_that_changes_state_during_the_search(
    singleton_says, app, store, take, broker_has, key, shown, step, text
):
    def move_on():
        if step == "fetched":
            about = {"name": "buy", "args": ["anvil"], "kwargs": {}}
            app.control.say["query_task"] = {THERE: {"a": ("reserved", about)}}
        elif step == "started":
            take("a")
        else:
            store.cancel(key, "a")
            app.backend.store_result("a", 1, states.SUCCESS)

    broker_has(shown, move_on)
    try:
        assert text in singleton_says("why", "a")[1]
    finally:
        app.backend.forget("a")


def test_why_reports_when_a_message_held_by_a_silent_worker_will_be_redelivered(
    singleton_says, broker_has, key
):
    broker_has(UNACKNOWLEDGED)

    assert "will redeliver it in 1h" in singleton_says("why", "a")[1]


def test_the_message_of_a_silent_holder_is_found_on_the_worker_that_has_it_now(
    singleton_says, app, take, broker_has
):
    take("a")
    app.control.say["active_queues"] = {THERE: [{"name": "celery"}]}
    app.control.say["query_task"] = {THERE: {"a": ("reserved", {"name": "buy"})}}
    broker_has(UNACKNOWLEDGED)

    said = singleton_says("why", "a")[1]

    assert "Its worker is not responding" in said
    assert f"waiting for a free worker process on {THERE}" in said
