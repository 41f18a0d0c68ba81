"""A worker that has exceeded a limit of RabbitMQ connects again, and keeps to it."""

from __future__ import annotations

import time
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest
from amqp import ChannelError, ConsumerCancelled, NotAllowed, NotFound
from amqp import ConnectionError as AmqpConnectionError
from celery import Celery
from kombu import Queue

from celery_singleton_lock.worker.brokers.limits import (
    BROKER_LIMITS,
    DEFAULT,
    known_ack_timeout,
    learn_from_errors,
)

pytestmark = pytest.mark.by_version

#: Seconds for which the oldest unacknowledged message has been in the worker.
OLDEST = 60


def consumer_whose_loop_raises(error):
    def loop():
        raise error

    consumer = SimpleNamespace(
        app=Celery(set_as_current=False),
        channel_errors=(ChannelError,),
        connection_errors=(AmqpConnectionError,),
        connection=MagicMock(connection=SimpleNamespace(server_properties={"version": "4.3.6"})),
        initial_prefetch_count=8,
        loop=loop,
        task_consumer=SimpleNamespace(_active_tags={"jobs": "None4"}),
        messages={age: Mock(acknowledged=age > OLDEST) for age in (1, OLDEST, 2 * OLDEST)},
    )
    for age, message in consumer.messages.items():
        BROKER_LIMITS.get(consumer).arrivals[message] = time.monotonic() - age
    learn_from_errors(consumer)
    return consumer


def connects_again(consumer):
    with pytest.raises((ConnectionResetError, AmqpConnectionError)):
        consumer.loop()


@pytest.mark.parametrize(
    ("error", "seconds"),
    [
        (ChannelError("delivery acknowledgement on 1 timed out. Timeout value used: 90000 ms"), 90),
        (
            ChannelError("delivery acknowledgement on 1 timed out. Timeout value used: -1 ms"),
            OLDEST,
        ),
        (
            ChannelError("timed out waiting for a consumer acknowledgement. Timeout used: 1500 ms"),
            1.5,
        ),
        (ChannelError("has timed out waiting for a consumer acknowledgement of a del..."), OLDEST),
        (ConsumerCancelled("None4"), OLDEST),
        (ConsumerCancelled("the tag of remote control"), DEFAULT),
        (NotFound("no queue 'jobs.singleton-backlog.0d5f'"), DEFAULT),
    ],
    ids=str,
)
def test_the_worker_learns_the_consumer_timeout_from_its_first_error(error, seconds):
    consumer = consumer_whose_loop_raises(error)
    assert known_ack_timeout(consumer, "jobs") == DEFAULT

    connects_again(consumer)

    assert seconds <= known_ack_timeout(consumer, "jobs") < seconds + 29


def test_a_consumer_that_is_cancelled_because_its_queue_is_gone_says_nothing_of_a_timeout():
    consumer = consumer_whose_loop_raises(ConsumerCancelled("None4"))
    consumer.connection.clone().__enter__().default_channel.queue_declare.side_effect = NotFound

    connects_again(consumer)

    assert known_ack_timeout(consumer, "jobs") == DEFAULT


@pytest.mark.parametrize("where", ["queue_arguments", "consumer_arguments"])
def test_the_worker_knows_a_timeout_that_the_app_has_given_to_a_queue(where):
    consumer = consumer_whose_loop_raises(None)
    consumer.app.conf.task_queues = [Queue("jobs", **{where: {"x-consumer-timeout": 90_000}})]

    assert [known_ack_timeout(consumer, name) for name in ("jobs", "other")] == [90, DEFAULT]


@pytest.mark.parametrize(
    ("error", "limit", "value"),
    [
        (NotAllowed("reached maximum (3) of consumers per channel"), "consumers_per_channel", 3),
        (NotAllowed("number of channels opened for user 'a' has reached the"), "channels", 4),
        (ChannelError("invalid arg 'x-consumer-timeout' for"), "is_classic_by_default", True),
    ],
    ids=str,
)
def test_the_worker_learns_the_limits_for_its_consumers(error, limit, value):
    consumer = consumer_whose_loop_raises(error)
    BROKER_LIMITS.get(consumer).open_channels = 8

    connects_again(consumer)

    assert getattr(BROKER_LIMITS.get(consumer), limit) == value


def test_the_worker_holds_fewer_messages_after_each_error_that_it_has_too_many():
    consumer = consumer_whose_loop_raises(NotAllowed("Too many unacked messages (max 1000)"))

    for expected in (801, 642):
        connects_again(consumer)
        assert consumer.app.conf.worker_eta_task_limit == expected


def test_a_high_prefetch_count_leaves_less_room_for_waiting_calls():
    consumer = consumer_whose_loop_raises(NotAllowed("Too many unacked messages (max 1000)"))
    consumer.initial_prefetch_count = 800

    connects_again(consumer)

    assert consumer.app.conf.worker_eta_task_limit == 960


def test_other_channel_errors_propagate_unchanged():
    with pytest.raises(ChannelError, match="inequivalent arg"):
        consumer_whose_loop_raises(ChannelError("inequivalent arg 'x-max-length'")).loop()


def test_the_consumer_loop_is_wrapped_only_once():
    consumer = consumer_whose_loop_raises(ChannelError())
    loop = consumer.loop

    learn_from_errors(consumer)

    assert consumer.loop is loop
