"""While there is a backlog, a worker reads each message before Celery does."""

from __future__ import annotations

import json
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
from celery import Celery
from kombu import Message

from celery_singleton_lock import SingletonTask
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.messages.delivery import Delivery
from celery_singleton_lock.messages.headers import OWN
from celery_singleton_lock.worker.brokers.base import Backlog
from celery_singleton_lock.worker.waiting import overflow as overflow_module
from celery_singleton_lock.worker.waiting.overflow import Overflow

BODY = json.dumps([["anvil"], {}, {}])
HEADERS = {"task": "sell", "id": "1"}
ODD_VALUES = None, 7, "text", [1], {"a": 1}


@pytest.fixture
def mover():
    return MagicMock()


@pytest.fixture
def diverts(mover, monkeypatch):
    """Whether a message is moved, while the lock of ``sell("anvil")`` has a backlog."""
    app = Celery("shop", set_as_current=False, changes={"singleton_store_url": "memory://"})

    @app.task(base=SingletonTask, name="sell", on_conflict="wait", shared=False)
    def sell(sku): ...

    delivery = SimpleNamespace(queue="shop", can_be_parked=True)
    monkeypatch.setattr(Delivery, "from_message", lambda *_, **__: delivery)
    mover.backlogs = [Backlog("shop", sell.lock("anvil").key, 0)]
    consumer = SimpleNamespace(app=app, task_buckets={})
    overflow = Overflow(consumer, AppLocks.of(app), lambda *_: None, mover, most=100)

    def diverts(body, headers):
        message = Message(body, content_type="application/json", headers=headers, delivery_info={})
        return overflow.divert(message)

    return diverts


def test_a_call_whose_lock_has_a_backlog_is_moved_there(diverts, mover):
    assert diverts(BODY, HEADERS)

    assert mover.move_with_next.call_args.args[0].backlog in mover.backlogs


@pytest.mark.parametrize("body", ["{", "7", "[]", "[7, {}, {}]", "[[], 7, {}]", "[null, null, 1]"])
def test_a_body_that_cannot_be_read_is_left_to_celery(diverts, body):
    assert not diverts(body, HEADERS)


@pytest.mark.parametrize("headers", [{}, {"task": "sell"}, {"task": "celery.chord", "id": "1"}])
def test_a_message_of_another_task_or_protocol_is_left_to_celery(diverts, headers):
    assert not diverts(BODY, headers)


@pytest.mark.parametrize("name", ["task", "id", "eta", "retries", *sorted(OWN)])
def test_whatever_a_header_contains_its_message_is_either_moved_or_left(diverts, mover, name):
    answers = [diverts(BODY, {**HEADERS, name: value}) for value in ODD_VALUES]

    assert answers.count(True) == mover.move_with_next.call_count


def test_a_bug_of_ours_is_not_taken_for_a_message_that_cannot_be_read(diverts, monkeypatch):
    monkeypatch.setattr(overflow_module, "lock_keys", MagicMock(side_effect=NameError))

    with pytest.raises(NameError):
        diverts(BODY, HEADERS)
