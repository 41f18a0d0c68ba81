"""Spare copies do not slow down a task with Celery's ``rate_limit``, nor speed it up."""

from __future__ import annotations

import heapq
from itertools import count, pairwise
from types import SimpleNamespace

import pytest
from celery.worker.consumer.consumer import Consumer
from kombu.utils import limits

from celery_singleton_lock.worker.token_buckets import TokenBuckets

pytestmark = pytest.mark.by_version


class Message:
    name = "geocode"

    def __init__(self, is_spare=False, scope="one_in_total"):
        self.is_spare = is_spare
        self.lock_options = scope and SimpleNamespace(lock_scope=scope)


class Worker(Consumer):
    """Celery's consumer with a rate of one a second, and a clock that only its timers move."""

    def __init__(self, spare_takes):
        self.now = 0.0
        self.spare_takes = spare_takes
        self.starts = []
        self.timers = []
        self.numbers = count()
        self.timer = self
        self._limit_order = 0
        self.buckets = TokenBuckets(self, lambda function: function())

    def call_after(self, seconds, function, args, **_):
        heapq.heappush(self.timers, (self.now + seconds, next(self.numbers), function, args))

    def _limit_move_to_pool(self, request):
        if request.is_spare:
            self.call_after(self.spare_takes, self.buckets.give_back, (request,))
        else:
            self.starts.append(self.now)

    def receive(self, messages):
        for message in messages:
            self._limit_task(message, self.task_buckets[Message.name], 1)

    def run(self):
        while self.timers:
            self.now, _, function, args = heapq.heappop(self.timers)
            function(*args)


@pytest.fixture
def new_worker(monkeypatch):
    def new_worker(spare_takes=0.0):
        worker = Worker(spare_takes)
        monkeypatch.setattr(limits, "monotonic", lambda: worker.now)
        worker.task_buckets = {Message.name: limits.TokenBucket(1)}
        return worker

    return new_worker


def calls(number, copies):
    return [Message(is_spare=bool(copy)) for _ in range(number) for copy in range(copies + 1)]


@pytest.mark.parametrize("copies", [0, 1, 50])
def test_calls_start_at_their_rate_however_many_copies_they_have(new_worker, copies):
    worker = new_worker()

    worker.receive(calls(10, copies))
    worker.run()

    assert worker.starts == list(range(10))


@pytest.mark.parametrize("spare_takes", [0.25, 1.0, 1.25, 2.5])
@pytest.mark.parametrize("copies", [1, 2, 3])
def test_no_two_starts_come_too_close_if_copies_wait_for_a_slot(new_worker, copies, spare_takes):
    worker = new_worker(spare_takes)

    for _ in range(5):
        worker.receive(calls(1, copies) + calls(1, copies=0))
    worker.run()

    assert len(worker.starts) == 10
    assert min(later - earlier for earlier, later in pairwise(worker.starts)) >= 1


def test_a_start_that_is_given_back_is_not_saved_up_in_a_lull(new_worker):
    worker = new_worker()
    worker.receive(calls(1, copies=1))
    worker.run()

    worker.now = 60.0
    worker.receive(calls(3, copies=0))
    worker.run()

    assert worker.starts == [0, 60, 61, 62]


@pytest.mark.parametrize(
    ("scope", "timers"), [("one_in_total", 1), ("one_running", 19), (None, 19)]
)
def test_only_a_task_that_can_have_copies_has_one_timer(new_worker, scope, timers):
    worker = new_worker()

    worker.receive([Message(scope=scope) for _ in range(20)])

    assert len(worker.timers) == timers
    worker.run()
    assert worker.starts == list(range(20))


def test_an_error_of_the_pool_strands_no_other_message(new_worker):
    worker = new_worker()
    messages = calls(3, copies=0)
    del messages[1].is_spare
    worker.receive(messages)

    with pytest.raises(AttributeError):
        worker.run()
    worker.run()

    assert worker.starts == [0, 2]


def test_the_timer_of_a_lost_connection_starts_nothing(new_worker):
    worker = new_worker()
    worker.receive(calls(2, copies=0))

    worker.buckets.close()
    worker.run()

    assert worker.starts == [0]
