"""What can be wrong with a RabbitMQ that runs: rabbitmqctl begins it, and ends it."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from support.started.rabbitmq_server import RabbitmqServer

#: It takes no message, because...
REFUSALS: dict[str, tuple[Sequence[str], Sequence[str]]] = {
    "its user may not write there": (
        ["set_permissions", "guest", ".*", "^(?!amq.default).*$", ".*"],
        ["set_permissions", "guest", ".*", ".*", ".*"],
    ),
    "the queue is full": (
        [
            *("set_policy", "--apply-to", "queues", "full", ".*"),
            json.dumps({"max-length": 0, "overflow": "reject-publish"}),
        ],
        ["clear_policy", "full"],
    ),
    "memory is short": (
        ["set_vm_memory_high_watermark", "absolute", "1"],
        ["set_vm_memory_high_watermark", "0.6"],
    ),
}


def _set(timeout: int, tick: int) -> Sequence[str]:
    settings = {"consumer_timeout": timeout, "channel_tick_interval": tick}
    return [
        "eval",
        ", ".join(f"application:set_env(rabbit, {n}, {v})" for n, v in settings.items()) + ".",
    ]


#: Where messages go that :data:`TROUBLES` has dropped.
DEAD_LETTERS = "dead letters"

TROUBLES = {
    **REFUSALS,
    "its user may not make a backlog": (
        ["set_permissions", "guest", "^(?!.*singleton-backlog).*$", ".*", ".*"],
        ["set_permissions", "guest", ".*", ".*", ".*"],
    ),
    "backlogs are full": (
        [
            *("set_policy", "--apply-to", "queues", "full", r"singleton-backlog\."),
            json.dumps({"max-length": 5, "overflow": "reject-publish"}),
        ],
        ["clear_policy", "full"],
    ),
    "it takes a message back 3 times": (
        [
            *("set_policy", "--apply-to", "queues", "deliveries", "^[0-9a-f]{32}$"),
            json.dumps(
                {
                    "delivery-limit": 3,
                    "dead-letter-exchange": "",
                    "dead-letter-routing-key": DEAD_LETTERS,
                }
            ),
        ],
        ["clear_policy", "deliveries"],
    ),
    "it waits 3 s for an acknowledgement": (_set(3000, 500), _set(1_800_000, 60_000)),
}


@contextmanager
def troubled(server: RabbitmqServer, trouble: str) -> Iterator[None]:
    """A block in which that is so."""
    begin, end = TROUBLES[trouble]
    server.control(*begin)
    try:
        yield
    finally:
        server.control(*end)
