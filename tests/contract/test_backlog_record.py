"""The list of RabbitMQ's backlogs in the lock store, on both stores."""

from __future__ import annotations

from functools import partial
from unittest.mock import Mock

import pytest
from celery import Celery

from celery_singleton_lock import StoreError
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.worker.backlog.record import EXISTS_FOR, BacklogRecord
from celery_singleton_lock.worker.brokers.base import Backlog

pytestmark = pytest.mark.quick

ANN, BOB, EVE = (Backlog("line\nbreak", f"singleton:{{1}}:1:{name}") for name in "aé\u2028")


@pytest.fixture
def stopped(new_stopped_store):
    return new_stopped_store()


@pytest.fixture
def record_of(stopped):
    app = Celery(set_as_current=False, changes={"singleton_store_url": "memory://"})
    AppLocks.of(app).store = stopped[0]
    return partial(BacklogRecord, app)


def test_a_backlog_counts_until_rabbitmq_has_deleted_its_queue(record_of, stopped):
    record, clock = record_of("/"), stopped[1]
    record.exchange([ANN, BOB], most=2)
    clock.advance(EXISTS_FOR - 10)

    assert record.exchange([EVE, BOB], most=2) == pytest.approx({ANN: EXISTS_FOR - 10, BOB: 0})
    clock.advance(11)
    assert record.exchange().keys() == {BOB}
    assert record.exchange([EVE], most=2).keys() == {BOB, EVE}


def test_backlogs_that_exist_already_are_entered_beyond_the_limit_until_they_are_gone(record_of):
    record = record_of("/")

    assert record.exchange([ANN], most=0) == {}
    assert record.exchange([ANN, BOB]).keys() == {ANN, BOB}
    assert record.exchange(gone=[ANN]).keys() == {BOB}
    assert record_of("other").exchange() == {}


def test_a_store_that_has_failed_does_not_delay_the_next_move(record_of, stopped, monkeypatch):
    monkeypatch.setattr(stopped[0], "run_operation", ask := Mock(side_effect=StoreError("down")))
    record = record_of("/")

    assert [record.exchange([ANN]), record.exchange([BOB])] == [None, None]
    assert ask.call_count == 1
