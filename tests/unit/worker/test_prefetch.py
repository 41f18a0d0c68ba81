"""Whatever comes in whatever order: waiting runs block no message, and none is lost for it."""

from __future__ import annotations

from itertools import count
from types import SimpleNamespace

import pytest
from celery import Celery, signals
from celery.worker import state
from hypothesis import given
from hypothesis import strategies as st
from kombu import Queue

from celery_singleton_lock.worker.brokers.prefetch import PrefetchRotation, counts_per_consumer

pytestmark = pytest.mark.by_version

NAME = "orders"


class Message:
    """One of a queue; ``kind`` says what its run does."""

    _tags = count(1)

    def __init__(self, kind):
        self.kind, self.delivery_tag = kind, next(self._tags)
        self.acknowledged = False
        self.delivery_info = {}


class Rabbitmq:
    """A queue of a RabbitMQ that counts for each consumer tag by itself, and its only channel."""

    def __init__(self, kinds):
        self.ready = [Message(kind) for kind in kinds]
        self.callbacks, self.no_ack_consumers = {}, set()
        self._quota, self._quotas = 0, {}
        self._sent = {}
        self.under_way = []
        self.is_auto_delete = False

    def basic_qos(self, size, count, is_for_all):
        self._quota = count

    def consume(self, tag):
        assert self.is_auto_delete or not self._quotas, "the channel may be full"
        self.callbacks[tag] = print
        self._quotas[tag], self._sent[tag] = self._quota, []
        self.send()

    def basic_cancel(self, tag, nowait):
        assert nowait, "during an alarm there is no answer"
        assert len(self._quotas) > self.is_auto_delete, "an auto-delete queue would be gone"
        lost = [
            message for message in self.under_way if message.delivery_info["consumer_tag"] == tag
        ]
        assert not lost, "a quorum queue counts what comes back"
        del self._quotas[tag]

    def send(self):
        """Sends what its consumers may have."""
        for tag, quota in self._quotas.items():
            left = quota - sum(not message.acknowledged for message in self._sent[tag])
            for message in self.ready[:left]:
                message.delivery_info["consumer_tag"] = tag
                self._sent[tag].append(message)
                self.under_way.append(message)
            del self.ready[:left]


class Worker:
    """Celery's consumer, its pool and its event loop, as far as they count messages."""

    def __init__(self, app, rabbitmq, slots, quota, arguments=None):
        self.app, self.rabbitmq = app, rabbitmq
        self.initial_prefetch_count, self.qos_global = quota, False
        self.pool = SimpleNamespace(uses_semaphore=False, limit=slots)
        self.hub, self.task_buckets = SimpleNamespace(on_tick=set()), {}
        self.controller = SimpleNamespace(max_concurrency=None)
        self.qos = SimpleNamespace(callback=None, value=quota)
        self.task_consumer = SimpleNamespace(
            channel=rabbitmq,
            no_ack=False,
            _active_tags={},
            _queues={
                NAME: Queue(NAME, queue_arguments=arguments, auto_delete=rabbitmq.is_auto_delete)
            },
            _basic_consume=self._consume,
        )
        self.running, self.held, self.number = [], [], 0

    def _consume(self, queue, no_ack, nowait):
        self.number += 1
        self.task_consumer._active_tags[queue.name] = f"tag{self.number}"
        self.rabbitmq.consume(f"tag{self.number}")

    def work(self):
        """Takes what comes, until nothing does."""
        quotas = PrefetchRotation(self)
        self.consume()
        while self.round():
            pass
        quotas.close()

    def consume(self):
        """Begins."""
        self._consume(self.task_consumer._queues[NAME], no_ack=False, nowait=True)

    def round(self):
        """One round of the event loop: a message comes, or a run ends."""
        for tick in tuple(self.hub.on_tick):
            tick()
        if self.rabbitmq.under_way:
            self._receive(self.rabbitmq.under_way.pop(0))
        elif self.running:
            request = self.running.pop(0)
            request.message.acknowledged = True
            state.reserved_requests.discard(request)
            self.rabbitmq.send()
        else:
            return bool(self.hub.on_tick) and self._is_going_on()
        return True

    def _is_going_on(self):
        for tick in tuple(self.hub.on_tick):
            tick()
        return bool(self.rabbitmq.under_way)

    def _receive(self, message):
        request = Request(message)
        signals.task_received.send(sender=self, request=request)
        if message.kind == "waits":
            self.held.append(request)
            return
        message.acknowledged = message.kind == "early"
        state.reserved_requests.add(request)
        self.running.append(request)
        self.rabbitmq.send()


class Request:
    def __init__(self, message):
        self.message = message


@pytest.fixture(scope="module")
def app():
    return Celery("shop", broker="memory://", set_as_current=False)


@given(
    kinds=st.lists(st.sampled_from(["waits", "early", "late"]), max_size=60),
    slots=st.integers(1, 4),
    multiplier=st.integers(1, 4),
    is_auto_delete=st.booleans(),
)
def test_every_message_is_delivered_although_others_wait(
    app, kinds, slots, multiplier, is_auto_delete
):
    rabbitmq = Rabbitmq(kinds)
    rabbitmq.is_auto_delete = is_auto_delete
    worker = Worker(app, rabbitmq, slots, slots * multiplier)
    quotas = PrefetchRotation(worker)
    worker.consume()

    while worker.round():
        most = slots * multiplier + slots - 1
        assert sum(not request.message.acknowledged for request in worker.running) <= most

    quotas.close()
    assert not rabbitmq.ready
    assert not worker.running
    assert len(worker.held) == kinds.count("waits")


@pytest.mark.parametrize(("before", "after"), [(4, 6), (8, 4)], ids=["grown", "shrunk"])
def test_the_pool_may_change_before_a_queue_has_messages(app, before, after):
    rabbitmq = Rabbitmq([])
    worker = Worker(app, rabbitmq, 2, before)
    quotas = PrefetchRotation(worker)
    worker.consume()

    worker.initial_prefetch_count = after
    worker.qos.callback(after)
    rabbitmq.ready = [Message("waits") for _ in range(30)]
    rabbitmq.send()
    while worker.round():
        pass

    quotas.close()
    assert len(worker.held) == 30


def test_without_an_event_loop_only_one_slot_check_is_scheduled_at_a_time(app):
    worker, due = Worker(app, Rabbitmq(["late"] * 4), 1, 1), []
    worker.hub, worker.call_soon = None, lambda look, *args: due.append(look)
    worker.timer = SimpleNamespace(call_after=lambda seconds, call, args: due.append(args[0]))
    quotas = PrefetchRotation(worker)
    state.reserved_requests.add(running := Request(Message("late")))

    for tag in range(5):
        message = Message("waits")
        message.delivery_info["consumer_tag"] = worker.task_consumer._active_tags[tag] = f"tag{tag}"
        signals.task_received.send(sender=worker, request=Request(message))
        due.pop()()
        assert len(due) == 1

    quotas.close()
    state.reserved_requests.discard(running)


def test_a_message_in_flight_to_the_old_consumer_is_accepted(app):
    worker = Worker(app, Rabbitmq(["waits"] * 30), 1, 4)

    worker.work()

    assert len(worker.held) == 30
    assert set(worker.rabbitmq.callbacks) == {f"tag{worker.number - 1}", f"tag{worker.number}"}


def test_a_no_ack_queue_keeps_its_consumer(app):
    # kombu never notes that its messages are acknowledged
    worker = Worker(app, Rabbitmq(["waits"] * 9), 1, 4)
    worker.rabbitmq.no_ack_consumers.add("tag1")

    worker.work()

    assert worker.task_consumer._active_tags == {NAME: "tag1"}


def test_an_autoscaling_pool_gets_messages_for_the_slots_that_it_can_add(app):
    worker = Worker(app, Rabbitmq(["waits"] * 4 + ["late"]), 1, 4)
    worker.controller.max_concurrency = 2
    state.reserved_requests.add(busy := Request(Message("late")))

    worker.work()

    assert busy in state.reserved_requests
    assert not worker.rabbitmq.ready


def test_a_queue_with_a_single_active_consumer_keeps_its_consumer(app):
    worker = Worker(app, Rabbitmq(["waits"] * 9), 1, 4, {"x-single-active-consumer": True})

    worker.work()

    assert worker.task_consumer._active_tags == {NAME: "tag1"}
    assert len(worker.held) == 4


def test_no_more_messages_wait_in_a_worker_than_celery_allows(app):
    limited = Celery("shop", broker="memory://", set_as_current=False)
    limited.conf.worker_eta_task_limit = 10
    worker = Worker(limited, Rabbitmq(["waits"] * 30), 1, 4)
    worker.qos.value = 10

    worker.work()

    assert len(worker.held) == 4


@pytest.mark.parametrize(
    ("version", "matches", "arguments", "expected"),
    [
        ("3.10.8", False, {}, False),
        ("3.10.8", False, {"x-queue-type": "quorum"}, True),
        ("4.0.5", False, {}, True),  # older kombu does not know of it
        ("4.3.6", True, {}, True),
        ("", True, {}, True),
    ],
)
def test_prefetch_is_per_consumer_on_rabbitmq_4_and_for_quorum_queues(
    version, matches, arguments, expected
):
    app = Celery("shop", broker="memory://", set_as_current=False)
    app.conf.task_queues = [Queue(NAME, queue_arguments=arguments)]
    consumer = SimpleNamespace(
        app=app,
        initial_prefetch_count=4,
        connection=SimpleNamespace(
            transport=SimpleNamespace(driver_type="amqp"),
            qos_semantics_matches_spec=matches,
            connection=SimpleNamespace(server_properties={"version": version}),
        ),
    )

    assert counts_per_consumer(consumer) is expected
