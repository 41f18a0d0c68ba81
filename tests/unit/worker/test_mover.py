"""When a worker does without backlogs, as on SQS, and how it moves waiting calls then."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
from celery import Celery

from celery_singleton_lock.messages.headers import Waiting
from celery_singleton_lock.worker.backlog.fetcher import Fetcher
from celery_singleton_lock.worker.backlog.mover import Mover
from celery_singleton_lock.worker.brokers.base import Backlog, Broker, Call
from support.waiting import DEADLINE


@pytest.mark.parametrize(
    ("broker_has_backlogs", "most_fetched", "looks"), [(True, 8, 1), (True, 0, 0), (False, 8, 0)]
)
def test_a_worker_looks_for_backlogs_only_if_the_broker_has_them_and_it_may_fetch_calls(
    monkeypatch, broker_has_backlogs, most_fetched, looks
):
    """A worker without tasks that wait fetches none, and should cost its broker nothing."""
    app = Celery("shop", broker="memory://", set_as_current=False)
    consumer = Mock(app=app, connection=app.connection())
    consumer.task_consumer.queues = []
    look_after = Mock(return_value={})
    monkeypatch.setattr(Broker, "has_backlogs", broker_has_backlogs)
    monkeypatch.setattr(Broker, "look_after", look_after)

    Mover(consumer, lambda _: None, most_fetched, give_back=Mock())

    assert look_after.call_count == looks


def test_only_calls_that_the_broker_has_not_taken_are_received_again(monkeypatch):
    app = Celery("shop", broker="memory://", set_as_current=False)
    consumer = Mock(app=app, connection=app.connection())
    consumer.call_soon = lambda call, *args: call(*args)
    mover = Mover(consumer, lambda _: None, most_fetched=0, give_back=Mock())
    mover.jobs.stop_within(DEADLINE)  # so that each move is over when ``move`` returns
    monkeypatch.setattr(Call, "delivery", Mock())
    send = Mock(side_effect=[None, OSError("refused")])
    monkeypatch.setattr("celery_singleton_lock.worker.brokers.base.send", send)
    messages = [Mock(headers={}, body=b"") for _ in range(3)]

    mover.move(
        [Call(message, Backlog("celery", "key"), Waiting()) for message in messages], "queue"
    )

    assert [message.ack.call_count for message in messages] == [1, 0, 0]
    assert [call.args[0] for call in consumer.task_consumer.on_message.mock_calls] == messages[1:]


@pytest.mark.parametrize(
    ("setup", "reason", "remedy"),
    [
        ({"has_backlogs": False}, "not supported on this broker", "its own queue"),
        ({"has_backlogs": False, "fetched": 0}, "not supported on this broker", "its own queue"),
        ({"allows": False, "fetched": 0}, "this kind of queue", "its own queue"),
        ({"fetched": 0}, 'no task of this app has on_conflict="wait"', "Set that"),
        ({"consumes": False}, "no longer consumes that queue", "Start a worker"),
        ({"fetched": 4}, "more than 2 backlogs", "raise worker_eta_task_limit"),
        ({"most": 2}, "no more backlogs are allowed", "raise singleton_max_backlogs from 2"),
    ],
    ids=str,
)
def test_the_warning_names_why_a_call_goes_round_its_queue(
    monkeypatch, caplog, setup, reason, remedy
):
    usual = {"has_backlogs": True, "allows": True, "consumes": True, "fetched": 100, "most": 100}
    has_backlogs, allows, consumes, fetched, most = (usual | setup).values()
    app = Celery("shop", broker="memory://", set_as_current=False)
    app.conf.worker_eta_task_limit = 60
    consumer = Mock(app=app, connection=app.connection())
    consumer.task_consumer = Mock(queues=[], consuming_from=lambda _: consumes)
    known = {Backlog("celery", key): True for key in "ab"}
    monkeypatch.setattr(Broker, "has_backlogs", has_backlogs)
    monkeypatch.setattr(Broker, "most_backlogs", most)
    monkeypatch.setattr(Broker, "allows_backlogs", lambda *_: allows)
    monkeypatch.setattr(Broker, "look_after", Mock(return_value=known))
    monkeypatch.setattr(Mover, "_move_next", Mock())
    monkeypatch.setattr(Fetcher, "fetch_soon", Mock())
    mover = Mover(consumer, lambda _: None, fetched, give_back=Mock())
    backlog = Backlog("celery", "c")

    assert not mover.takes(backlog)
    mover.move([Call(Mock(), backlog, Waiting())], "round")

    (warning,) = caplog.messages
    assert reason in warning.partition(". Calls that")[0]
    assert remedy in warning.rpartition(". ")[2]
