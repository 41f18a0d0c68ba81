"""A run that is requeued on a real broker, and those that must not or cannot."""

from __future__ import annotations

from datetime import datetime, timezone
from uuid import uuid4

import pytest
from celery import Celery
from kombu import Queue
from kombu.common import Broadcast

from celery_singleton_lock import SingletonTask
from celery_singleton_lock.messages.requeueing import RequeueError
from redis_server import RedisServer
from support.apps.worker_app import open_gate
from support.tasks.broker_tasks import tasks
from support.tasks.queue_kinds import route_of
from support.unit.messages import OPTIONS, Hands, parts
from support.worker.tiers import SLOW
from timeline import overlaps

KINDS = ["classic", "quorum", "redis"]


@pytest.fixture(scope="module")
def redis_broker():
    with RedisServer() as server:
        yield server


@pytest.fixture
def new_hands(request):
    """Makes the hands of a worker: ``new_hands(kind)``."""
    made = []

    def new_hands(kind, queue=None):
        if kind == "redis":
            url = request.getfixturevalue("redis_broker").url()
        else:
            url = request.getfixturevalue("rabbitmq").url
        app = Celery("hands", broker=url, backend="cache+memory://", set_as_current=False)
        arguments = {"x-queue-type": "quorum"} if kind == "quorum" else {}
        name = uuid4().hex
        app.conf.task_queues = [queue or Queue(name, queue_arguments=arguments)]
        app.conf.task_default_queue = name
        app.conf.accept_content = ["json", "pickle"]
        app.conf.singleton_store_url = "memory://"

        @app.task(base=SingletonTask, name="book", shared=False)
        def book(*args, **kwargs):
            return "booked"

        made.append(Hands(app, *app.conf.task_queues))
        return made[-1]

    yield new_hands
    for hands in made:
        hands.close()
        hands.app.close()


def publish(hands, **options):
    (queue,) = hands.app.conf.task_queues
    hands.app.tasks["book"].apply_async((1, "secret"), {"sku": ["anvil"]}, queue=queue, **options)
    return hands.receive()


@pytest.mark.parametrize("countdown", [0.0, 0.1], ids=["at once", "later"])
@pytest.mark.parametrize("kind", KINDS)
def test_a_requeued_message_is_unchanged(new_hands, kind, countdown):
    hands = new_hands(kind)
    options = {name: value for name, value in OPTIONS.items() if name != "countdown"}
    first = publish(hands, stamp="a stamp", **options)

    hands.requeue(first, countdown)
    hands.requeue(hands.receive(), countdown)

    third = hands.receive()
    assert parts(third) == parts(first)
    assert hands.receive(0.01) is None
    if countdown:
        assert datetime.fromisoformat(third.headers["eta"]) > datetime(
            2026, 1, 1, tzinfo=timezone.utc
        )


@pytest.mark.parametrize("kind", ["classic", "quorum", "broadcast"])
def test_requeueing_to_a_queue_that_is_gone_raises_an_error(new_hands, kind):
    queue = Broadcast(uuid4().hex) if kind == "broadcast" else None
    hands = new_hands(kind, queue)
    if queue:
        hands.app.tasks["book"].apply_async(exchange=queue.exchange.name, routing_key="any")
        message = hands.receive()
    else:
        message = publish(hands)
    with hands.app.connection() as connection, connection.channel() as channel:
        channel.queue_delete(hands.task_consumer.queues[0].name)

    with pytest.raises(RequeueError):
        hands.requeue(message)


def test_a_requeue_refused_during_a_memory_alarm_is_not_delivered_after_it(new_hands, troubled):
    hands = new_hands("classic")
    message = publish(hands)

    with troubled("memory is short"):
        for _ in range(2):
            with pytest.raises(RequeueError):
                hands.requeue(message, is_last=True)

    hands.requeue(message, is_last=True)
    assert hands.receive() is not None
    assert hands.receive(1) is None


@SLOW
def test_a_worker_that_consumes_from_both_queues_runs_each_copy_once(new_fleet, history, label):
    fleet = new_fleet("topic", include=["support.tasks.broker_tasks"])
    (worker,) = fleet.start(concurrency=3, task_default_queue=f"{fleet.queue}-1,{fleet.queue}-2")
    route = {"queue": None, **route_of("topic", fleet.queue)}

    results = fleet.send(tasks.wait, label, **route)
    history.wait_for_starts(label)
    results += fleet.send(tasks.wait, label, **route)
    fleet.wait_for_log("] is waiting in line", count=3)
    open_gate(label)

    runs = history.wait_for_ends(label, count=4)
    assert sorted(run.task_id for run in runs) == sorted(2 * [result.id for result in results])
    assert overlaps(runs) == 0
    back = worker.logs().count("] was requeued:")
    assert worker.logs().count("] received") == 4 + back
