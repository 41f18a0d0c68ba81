"""A worker outlives that RabbitMQ waits for an acknowledgement no longer."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from celery_singleton_lock.worker.brokers.ack_timeout import (
    DEFAULT,
    known_ack_timeout,
    reconnect_after_timeouts,
)


class ChannelError(Exception):
    pass


def consumer_whose_loop_raises(error):
    def loop(*args):
        raise error

    consumer = SimpleNamespace(channel_errors=(ChannelError,), loop=loop)
    reconnect_after_timeouts(consumer)
    return consumer


@pytest.mark.parametrize(
    ("said", "seconds"),
    [
        (
            "PRECONDITION_FAILED - delivery acknowledgement on channel 1 timed out. Timeout value "
            "used: 90000 ms. This timeout value can be configured",
            90.0,
        ),
        (
            "PRECONDITION_FAILED - Consumer 'None4' on channel 1 and queue 'jobs' has timed out "
            "waiting for a consumer acknowledgement of a delivery with\n message id of 7. "
            "Timeout used: 1500 ms.",
            1.5,
        ),
        (
            "PRECONDITION_FAILED - Consumer 'a long name' has timed out waiting for a consumer "
            "acknowledgement of a del...",
            DEFAULT / 2,
        ),
    ],
)
def test_an_ack_timeout_makes_the_worker_reconnect_and_remember_the_timeout(said, seconds):
    consumer = consumer_whose_loop_raises(ChannelError(said))
    assert known_ack_timeout(consumer) == DEFAULT

    with pytest.raises(ConnectionResetError):
        consumer.loop()

    assert known_ack_timeout(consumer) == seconds


def test_other_channel_errors_propagate_unchanged():
    with pytest.raises(ChannelError, match="inequivalent arg"):
        consumer_whose_loop_raises(ChannelError("inequivalent arg 'x-max-length'")).loop()


def test_the_consumer_loop_is_wrapped_only_once():
    consumer = consumer_whose_loop_raises(ChannelError())
    loop = consumer.loop

    reconnect_after_timeouts(consumer)

    assert consumer.loop is loop
