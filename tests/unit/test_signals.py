"""What programs and people learn of locks: each thing once, and nothing that is not so."""

from __future__ import annotations

import logging
import time
from dataclasses import replace
from functools import partial
from unittest.mock import Mock
from uuid import uuid4

import pytest
from celery import Celery
from celery.app.trace import build_tracer

from celery_singleton_lock import (
    LockHeldError,
    SingletonTask,
    StoreError,
    lock,
)
from celery_singleton_lock.app import events
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.app.outages import Outages
from celery_singleton_lock.messages.headers import HEADER
from support.hearing import hearing
from support.unit.another_run import another_holds
from support.unit.delivered import delivered


@pytest.fixture
def clock(clock, monkeypatch):
    """The time of everybody but of leases."""
    monkeypatch.setattr(time, "time", clock)
    return clock


@pytest.fixture
def app(store):
    app = Celery("shop", broker="memory://", backend="cache+memory://", set_as_current=False)
    app.conf.update(singleton_store_url="memory://", task_default_queue=uuid4().hex)
    AppLocks.of(app).store = store
    yield app
    app.close()


@pytest.fixture
def emitted(app):
    """The signals that were emitted: name, sender and event."""
    with hearing(app) as emitted:
        yield emitted


@pytest.fixture
def own_lines(caplog):
    """The records of the package, INFO and above."""
    caplog.set_level(logging.DEBUG, "celery_singleton_lock")
    return lambda: [
        record
        for record in caplog.records
        if record.name.startswith("celery_singleton_lock") and record.levelno >= logging.INFO
    ]


class Buyer:
    """A task, and how a worker runs it."""

    def __init__(self, app, **options):
        self._app = app
        self.task = app.task(base=SingletonTask, name="buy", shared=False, **options)(buy)
        self.key = AppLocks.of(app).address.key_prefix + self.task._singleton_options.key(
            "", (), {}
        )

    def runs(self, headers=None):
        """One delivery; the headers of the message that was requeued, if one was."""
        request = {"id": "mine", "headers": headers or {}, "delivery_info": {}}
        request = delivered(self._app, request)
        build_tracer("buy", self.task, app=self._app)("mine", (), {}, request)
        name = self._app.conf.task_default_queue
        with self._app.connection() as connection, connection.SimpleQueue(name) as queue:
            if not queue.qsize():
                return None
            message = queue.get_nowait()
            message.ack()
            return {HEADER: message.headers[HEADER]}


def buy():
    return "bought"


@pytest.fixture
def held(app):
    """Has another run take a lock."""
    return partial(another_holds, app)


def test_a_run_that_waits_emits_one_refusal_and_then_how_long_it_has_waited(
    app, emitted, own_lines, store, clock, held
):
    buyer = Buyer(app, on_conflict="wait")
    held(buyer.key)

    headers = None
    for _ in range(6):
        headers = buyer.runs(headers)
        clock.advance(1.0)
    store.release(buyer.key, "theirs")
    clock.advance(1.0)
    assert buyer.runs(headers) is None

    (_, sender, refused), (_, _, acquired), (_, _, released) = emitted
    assert [name for name, *_ in emitted] == ["lock_refused", "lock_acquired", "lock_released"]
    assert sender == buyer.task
    assert (refused.outcome, refused.policy, refused.requeues) == ("wait", "wait", 0)
    assert refused.holder.task_id == "theirs"
    assert (acquired.requeues, round(acquired.waited)) == (6, 7)
    assert released == replace(acquired, waited=0.0, requeues=0, held=released.held)
    waits, has_its_lock = own_lines()
    assert "was requeued:" in waits.getMessage()
    assert "acquired its lock after waiting 7.0 s" in has_its_lock.getMessage()
    assert (waits.task_name, waits.task_id, waits.lock_key) == ("buy", "mine", buyer.key)


def test_a_run_that_gives_up_emits_that_too(app, emitted, clock, held):
    buyer = Buyer(app, on_conflict="wait", lock_wait_timeout=1)
    held(buyer.key)

    headers = buyer.runs()
    clock.advance(2.0)
    buyer.runs(headers)

    assert [event.outcome for _, _, event in emitted] == ["wait", "fail"]
    assert round(emitted[-1][-1].waited) == 2


def test_a_callable_policy_is_reported_by_what_it_returned(app, emitted, held):
    buyer = Buyer(app, on_conflict=lambda conflict: "fail")
    buyer.runs()
    held(buyer.key)
    buyer.runs()

    assert [event.policy for _, _, event in emitted] == [None, None, "fail"]


def test_lock_released_is_sent_even_if_the_store_is_down_at_the_release(app, emitted, store):
    def body():
        store.is_down = True

    app.task(base=SingletonTask, name="leave", shared=False)(body).apply()

    assert [name for name, *_ in emitted] == ["lock_acquired", "lock_released"]


def test_a_publish_that_is_a_duplicate_emits_a_refusal(app, emitted, store):
    store.is_shared_between_processes = True
    task = app.task(base=SingletonTask, name="buy", lock_scope="one_in_total", shared=False)(buy)
    first = task.delay()

    assert task.delay().is_duplicate

    ((name, sender, event),) = emitted
    assert (name, sender, event.at, event.outcome) == ("lock_refused", task, "publish", "skip")
    assert (event.scope, event.task_id, event.holder.task_id) == ("one_in_total", "", first.id)


def test_manual_locks_emit_signals_too(app, emitted, held):
    anvils = lock(app, "inventory", "anvil")
    with anvils:
        pass
    held(anvils.key)
    assert anvils.acquire() is None
    app.conf.singleton_lock_wait_timeout = 0.01
    with pytest.raises(LockHeldError), lock(app, "inventory", "anvil"):
        pytest.fail("somebody else has it")

    assert [(name, event.outcome) for name, _, event in emitted] == [
        ("lock_acquired", None),
        ("lock_released", None),
        ("lock_refused", "fail"),
        ("lock_refused", "wait"),
        ("lock_refused", "fail"),
    ]
    assert {(sender, event.at, event.task_name) for _, sender, event in emitted} == {
        (app, "hand", "inventory")
    }
    assert emitted[0][-1].waited == 0.0
    assert emitted[-1][-1].waited >= 0.01


def test_a_manual_lock_that_was_lost_unnoticed_is_reported_at_its_end(
    app, emitted, store, held, caplog
):
    anvils = lock(app, "inventory", "anvil")
    with anvils:
        store.lose_data()
        held(anvils.key)

    assert [name for name, *_ in emitted] == ["lock_acquired", "lease_lost"]
    assert "was lost before it was released" in caplog.text


def test_an_outage_is_signalled_once_however_many_parts_notice_it(app, emitted, store, clock):
    outages, error = AppLocks.of(app).outages, StoreError("no answer")

    outages.record_failure(error, "key")
    outages.record("leases", error)
    outages.record_failure(error, "key")
    outages.record_success("key")
    assert [name for name, *_ in emitted] == ["outage_began"]
    outages.record("leases", None)

    (_, _, began), (name, _, ended) = emitted
    assert (name, began.reason, began.store) == ("outage_ended", "no answer", str(store))
    assert ended.lasted > 0.0


def test_an_outage_of_one_server_of_several_is_reported_once(
    app, emitted, own_lines, store, monkeypatch
):
    monkeypatch.setattr(store, "server_of", lambda key: key[0])
    outages, error = Outages(store), StoreError("no answer")

    for _ in range(3):
        outages.record_failure(error, "a1")
        outages.record_success("b1")
    outages.record_success("a2")

    assert [name for name, *_ in emitted] == ["outage_began", "outage_ended"]
    assert len(own_lines()) == 2


def test_without_a_receiver_no_event_is_made(app, monkeypatch, held):
    monkeypatch.setattr(events, "LockEvent", None)
    buyer = Buyer(app)

    buyer.runs()
    with lock(app, "inventory", "anvil"):
        held(buyer.key)
    buyer.runs()


def test_no_log_line_of_an_eager_run_mentions_a_worker_or_a_queue(
    app, own_lines, store, held, monkeypatch
):
    """An eager run has neither."""
    app.conf.task_always_eager = True
    skipping = Buyer(app, on_conflict="skip")
    held(skipping.key)
    skipping.task.delay()
    waiting = app.task(base=SingletonTask, name="wait", on_conflict="wait", shared=False)(buy)
    key = waiting.lock().key
    held(key)
    monkeypatch.setattr(store, "await_turn", lambda *_: store.release(key, "theirs"))
    waiting.delay()
    store.is_down = True
    waiting.delay()
    unanswered = Mock(**{"lease.ttl": 9.0, "lease.expires_at": 9.0})
    AppLocks.of(app)._renewer._retry_later([unanswered], StoreError("no answer"), 0.0)

    lines = [record.getMessage() for record in own_lines()]
    assert len(lines) == 5, lines
    assert not [line for line in lines if "worker" in line or "queue" in line]
