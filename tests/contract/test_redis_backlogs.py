"""A backlog in a real Redis broker: its order, its renewal, and what kombu alone does with it."""

from __future__ import annotations

import json
import time
from types import SimpleNamespace

import pytest
from celery import Celery
from kombu import Connection, Producer, Queue

from celery_singleton_lock.messages.headers import Waiting
from celery_singleton_lock.messages.requeueing import send
from celery_singleton_lock.worker.backlog import open_broker
from celery_singleton_lock.worker.backlog.redis import SHORTEST_SWEEP
from celery_singleton_lock.worker.brokers.base import BYTES_AT_ONCE, Backlog, Call

ANN, BOB = Backlog("celery", "singleton:{1}:1:ann"), Backlog("celery", "singleton:{2}:1:bob")


@pytest.fixture(params=["", "shop:"])
def redis(request, private_server):
    """A broker, with or without a ``global_keyprefix``."""
    options = {"global_keyprefix": request.param, "visibility_timeout": 3600}
    with Connection(private_server.url(), transport_options=options) as connection:
        channel = connection.default_channel
        queue = Queue("celery")(channel)

        def receive(backlog, places, size=0):
            for place in places:
                body = [place, "x" * size]
                Producer(channel).publish(body, routing_key="celery", headers={"task": "a"})
            return [Call(queue.get(), backlog, Waiting(place=place)) for place in places]

        def add(backlog, places, size=0):
            calls = receive(backlog, places, size)
            broker.add(calls)
            broker.settle(calls)

        def let_time_pass(seconds):
            index, backlogs = (f"{request.param}unacked_index{tail}" for tail in ("", ":backlogs"))
            for tag, since in client.zrange(index, 0, -1, withscores=True):
                client.zadd(index, {tag: since - seconds})
            for name, since in client.hscan_iter(backlogs, "*since"):
                client.hset(backlogs, name, float(since) - seconds)

        def restored():
            """The places of the calls that a worker without this package would get, in order."""
            channel.qos.restore_visible(num=None, interval=1)
            return [message.decode()[0] for message in iter(lambda: queue.get(no_ack=True), None)]

        broker, client = (
            open_broker(Celery(set_as_current=False), connection),
            private_server.client(),
        )
        with client:
            yield SimpleNamespace(**locals())


def places(calls):
    return [call.waiting.place for call in calls]


def test_each_lock_has_its_own_backlog_ordered_by_place(redis):
    redis.add(ANN, [30, 4, 100])
    redis.add(BOB, [1])
    redis.add(ANN, [5])

    assert redis.broker.counts(["celery"]) == {ANN: 4, BOB: 1}
    assert redis.broker.counts(["other"]) == {}
    assert places(redis.broker.take(ANN, 3)) == [4, 5, 30]
    assert redis.broker.counts(["celery"]) == {ANN: 1, BOB: 1}


def test_an_empty_backlog_leaves_nothing(redis):
    redis.add(ANN, [1, 2])

    redis.broker.drop(redis.broker.take(ANN))

    assert [key for key in redis.client.scan_iter() if "_kombu" not in key] == []


@pytest.mark.parametrize("move", ["add", "send_back", "hand_back"])
def test_a_call_is_moved_although_its_copy_in_another_queue_was_acknowledged(redis, move):
    """Both have the same delivery tag, so the first acknowledgement deletes their entry."""
    (call,) = redis.receive(ANN, [1])
    redis.broker.drop([call])

    getattr(redis.broker, move)([call])

    assert redis.broker.counts(["celery"]).get(ANN, 0) + redis.broker.length("celery") == 1


@pytest.mark.parametrize("restored", [0, 1, 12, 28, 29])
def test_calls_that_kombu_has_requeued_are_not_counted(redis, restored):
    redis.add(ANN, range(1, 30))
    redis.add(BOB, [1])
    order = next(redis.client.scan_iter("*:backlog-order"))

    for tag in [member for member in redis.client.zrange(order, 0, -1) if ANN.digest in member][
        :restored
    ]:
        redis.channel.qos.restore_by_tag(tag)

    assert redis.broker.counts(["celery"]) == {ANN: 29 - restored, BOB: 1}


def test_kombu_restores_a_backlog_that_no_worker_has_renewed(redis):
    redis.add(ANN, range(1, 30))
    redis.let_time_pass(3601)

    assert sorted(redis.restored()) == list(range(1, 30))
    assert redis.broker.take(ANN) == []
    assert redis.broker.counts(["celery"]) == {}


def test_a_worker_renews_whole_backlogs_of_its_own_queues_only(redis):
    other = Backlog("other", ANN.key)
    redis.add(ANN, range(1, 1101))  # more than one script renews
    redis.add(other, [1])
    redis.let_time_pass(3601)

    redis.broker.look_after(["celery"], seconds=60)

    assert redis.restored() == []
    assert redis.broker.length("other") == 1
    assert redis.broker.counts(["celery"]) == {ANN: 1100}


@pytest.mark.parametrize("restored", [1100, 1099])
def test_any_worker_deletes_the_index_of_a_backlog_that_kombu_has_restored(redis, restored):
    redis.add(ANN, range(1, 1101))  # more than one script deletes
    redis.let_time_pass(3601)
    redis.channel.qos.restore_visible(num=restored, interval=1)

    redis.broker.look_after(["other"], seconds=60)

    assert len(list(redis.client.scan_iter("*:backlog*"))) == (0 if restored == 1100 else 2)
    assert len(redis.broker.take(ANN)) == 1100 - restored


def test_each_step_reads_only_a_few_large_calls(redis):
    size, seen = BYTES_AT_ONCE // 3, []
    (last,) = redis.receive(ANN, [100])
    redis.add(ANN, range(1, 11), size)
    for _ in range(10):
        Producer(redis.channel).publish(["x" * size], routing_key="celery", headers={"task": "a"})

    redis.broker.sweep(last, seen.append)

    assert len(seen) == 3
    assert len(list(redis.broker.search(["task"]))) == 11
    assert places(redis.broker.take(ANN)) == [1, 2, 3]


def test_a_sweep_moves_only_the_selected_calls_and_leaves_the_rest_in_order(redis):
    (last,) = redis.receive(ANN, [100])
    for number in range(1, 11):
        Producer(redis.channel).publish([number], routing_key="celery", headers={"task": "a"})

    def if_even(message):
        (number,) = json.loads(message.body)
        return None if number % 2 else Call(message, ANN, Waiting(time.time(), place=number))

    redis.broker.sweep(last, if_even)

    assert redis.restored() == [1, 3, 5, 7, 9]
    assert places(redis.broker.take(ANN)) == [2, 4, 6, 8, 10]


def test_sweeps_grow_until_another_worker_reads_the_same_queue(redis):
    (last,) = redis.receive(ANN, [1])
    for _ in range(6 * SHORTEST_SWEEP):
        Producer(redis.channel).publish([], routing_key="celery", headers={"task": "a"})

    def sweep(has_rival):
        seen = []

        def as_call(message):
            if has_rival and not seen:
                redis.queue.get()
            seen.append(message)
            return Call(message, ANN, Waiting(place=2))

        redis.broker.sweep(last, as_call)
        return len(seen)

    first, second, third = map(sweep, (False, True, False))

    assert SHORTEST_SWEEP == first == third < second


@pytest.mark.parametrize(("priority", "order"), [(0, [1, 3, 2]), (6, [3, 2, 1])])
def test_a_call_is_requeued_to_the_front_of_its_own_priority(redis, priority, order):
    first, second = (call.delivery("celery") for call in redis.receive(ANN, [1, 2]))
    Producer(redis.channel).publish([3], routing_key="celery")

    with Celery(broker=redis.private_server.url(), set_as_current=False) as app:
        app.conf.broker_transport_options = redis.options
        send(app, first._replace(properties={"priority": priority}), {}, to_front=True)
        send(app, second, {})

    assert redis.restored() == order
