"""Where Amazon SQS differs from RabbitMQ and Redis."""

from __future__ import annotations

from typing import Any

#: Properties that apply to one publish, so a requeued message must not have them. A FIFO queue
#: accepts a message whose deduplication id it has seen in the last five minutes, and never delivers
#: it. A delay has been served already.
OF_ONE_PUBLISH = ("MessageDeduplicationId", "DelaySeconds", "delay_seconds")


def note_redelivery(delivery_info: dict[str, Any] | None) -> None:
    """Set ``redelivered`` for a message from SQS, which only says how often it has delivered it.

    A message that the worker redelivers locally has the flag already, because this is no new
    delivery.
    """
    if delivery_info and "sqs_message" in delivery_info:
        attributes = delivery_info["sqs_message"].get("Attributes") or {}
        count = attributes.get("ApproximateReceiveCount", 1)
        delivery_info.setdefault("redelivered", int(count) > 1)
