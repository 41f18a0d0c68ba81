"""A worker without a free slot asks whether its queue is empty, before it returns runs there.

One thread both asks and sends. On SQS a question can take longer than the time between two
heartbeats, so with one question per heartbeat, that thread would hardly get to send anything.
"""

from __future__ import annotations

from collections import deque
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from celery import Celery

from celery_singleton_lock.locking.store_lease import HEARTBEAT_INTERVAL
from celery_singleton_lock.messages.headers import Waiting
from celery_singleton_lock.messages.requeueing import UNTRIED_FOR
from celery_singleton_lock.worker.backlog import mover
from celery_singleton_lock.worker.brokers.base import Backlog, Call
from celery_singleton_lock.worker.waiting import overflow

LINE = Backlog("celery", "key")


def parked_run(number):
    request = Mock(acknowledged=False, delivery=Mock(queue=LINE.queue))
    request.message = SimpleNamespace(properties={}, delivery_info={})
    return Mock(number=number, request=request)


class BusyWorker:
    """Has more parked runs than it would prefetch. Its broker answers only when a test says so."""

    def __init__(self):
        self.now = 1000.0
        self.jobs = deque()
        app = Celery("shop", broker="memory://", set_as_current=False)
        consumer = Mock(app=app, connection=app.connection(), initial_prefetch_count=8)
        self.mover = mover.Mover(consumer, lambda call: call(), most_fetched=0, give_back=Mock())
        self.mover.jobs._thread = SimpleNamespace(run=self.jobs.append)
        self.broker = self.mover.broker
        self.broker.length = Mock(return_value=1)
        self.broker.send_back = Mock()
        self._lines = Mock(free_slots=-1, intake=Mock(counted=set()))
        self._lines.runs.line.return_value = [parked_run(number) for number in range(20)]
        self._overflow = overflow.Overflow(consumer, Mock(), self._decide, self.mover, most=100)

    def _decide(self, event, *args):
        return event(self._lines, *args)

    def heartbeat(self):
        self.now += HEARTBEAT_INTERVAL
        self._overflow.share([LINE.key])

    def finish_one_job(self):
        job = self.jobs.popleft()
        job()


@pytest.fixture
def busy(monkeypatch):
    worker = BusyWorker()
    clock = SimpleNamespace(monotonic=lambda: worker.now)
    monkeypatch.setattr(overflow, "time", clock)
    monkeypatch.setattr(mover, "time", clock)
    return worker


def test_a_busy_worker_does_not_ask_again_before_the_broker_has_answered(busy):
    for _ in range(5):
        busy.heartbeat()

    assert len(busy.jobs) == 1


def test_no_question_holds_up_the_calls_that_are_returning_to_their_queue(busy):
    calls = [Call(Mock(body=b""), LINE, Waiting()) for _ in range(5)]
    busy.mover.move(calls, "queue")

    for _ in calls:
        busy.heartbeat()
        busy.finish_one_job()

    assert busy.broker.send_back.call_count == len(calls)


@pytest.mark.parametrize("answer", [1, OSError("refused")], ids=["not_empty", "refused"])
def test_a_busy_worker_asks_again_after_any_answer(busy, answer):
    busy.broker.length.side_effect = [answer]
    busy.heartbeat()
    busy.finish_one_job()
    busy.now += UNTRIED_FOR

    busy.heartbeat()

    assert len(busy.jobs) == 1
