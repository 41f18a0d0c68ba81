"""What a worker makes of the count that Amazon SQS gives each delivery."""

from __future__ import annotations

import pytest

from celery_singleton_lock.messages.sqs import note_redelivery


def counted(count):
    return {"sqs_message": {"Attributes": {"ApproximateReceiveCount": count}}}


@pytest.mark.parametrize(
    ("info", "is_redelivered"),
    [
        pytest.param(counted("1"), False, id="first delivery"),
        pytest.param(counted("2"), True, id="second delivery"),
        pytest.param({**counted("2"), "redelivered": False}, False, id="kept by the worker"),
        pytest.param({"sqs_message": {}}, False, id="kombu has not asked for the count"),
        pytest.param({"routing_key": "celery"}, None, id="another broker"),
    ],
)
def test_a_message_is_redelivered_if_sqs_has_delivered_it_before(info, is_redelivered):
    note_redelivery(info)

    assert info.get("redelivered") is is_redelivered
