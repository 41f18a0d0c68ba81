"""The kinds of queues that tests use, for workers and callers alike."""

from __future__ import annotations

from typing import Any

from kombu import Exchange, Queue
from kombu.common import Broadcast

QUORUM_KINDS = ("quorum", "limited", "patient")


def queues_of(kind: str, name: str) -> list[Queue]:
    """The queues of one kind of broker.

    Args:
        kind: ``"direct"``, ``"temporary"``: a queue that goes with its last consumer, ``"quorum"``,
            ``"limited"``: a quorum queue that soon drops what comes back, ``"patient"``: one with
            a consumer timeout of an hour, ``"broadcast"``, or ``"topic"``: two of them that get
            the same messages.
        name: What they and their exchange are called.
    """
    if kind == "broadcast":
        return [Broadcast(name)]  # its queue has another name in each process
    if kind == "topic":
        exchange = Exchange(name, type="topic")
        return [Queue(f"{name}-{n}", exchange, routing_key="calls.*") for n in (1, 2)]
    arguments = {"x-queue-type": "quorum"} if kind in QUORUM_KINDS else {}
    if kind == "patient":
        arguments["x-consumer-timeout"] = 3_600_000
    if kind == "limited":
        arguments["x-delivery-limit"] = 3
        arguments["x-dead-letter-exchange"] = ""
        arguments["x-dead-letter-routing-key"] = f"{name}-dead"
    options = {"queue_arguments": arguments, "auto_delete": kind == "temporary"}
    return [Queue(name, Exchange(name), routing_key=name, **options)]


def route_of(kind: str, name: str) -> dict[str, Any]:
    """The options of a call that goes there."""
    queue = queues_of(kind, name)[0]
    if kind not in ("broadcast", "topic"):
        return {"queue": queue}
    key = name if kind == "broadcast" else "calls.new"  # on Redis it counts for a broadcast too
    return {"exchange": queue.exchange, "routing_key": key, "declare": [queue.exchange]}
