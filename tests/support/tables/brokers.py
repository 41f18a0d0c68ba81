"""Every broker and kind of queue, and what becomes of runs there that cannot start at once.

One table, for the tests (``tests/worker/test_every_broker.py``) and for the documentation
(``brokers_page.py``).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple


@dataclass(frozen=True)
class Broker:
    """A broker with one kind of queue, and two workers.

    Attributes:
        name: For people.
        server: ``"rabbitmq"``, ``"redis"`` or ``"sqs"``.
        kind: Of its queues. ``queue_kinds.queues_of`` takes those of SQS for ``"direct"``.
        explanation: Of the queues, for people.
    """

    name: str
    server: str
    kind: str
    explanation: str

    @property
    def can_requeue(self) -> bool:
        """Whether a run can go back to its queue."""
        return self.server != "redis" or not self.is_copied

    @property
    def is_copied(self) -> bool:
        """Whether each worker gets a copy of each message."""
        return self.kind in ("broadcast", "topic")


class Outcome(NamedTuple):
    """What is to become of the calls of one cell.

    Attributes:
        text: For people.
        bodies: How many bodies of each call come to their end.
        states: The state of each call's result; or several, with "or" in between.
        most_bodies: At most so many; if empty, no more than ``bodies``.
    """

    text: str
    bodies: Sequence[int]
    states: Sequence[str]
    most_bodies: Sequence[int] = ()


@dataclass(frozen=True)
class Mishap:
    """What keeps runs from starting at once.

    Attributes:
        name: For people.
        story: What is done, for people.
        outcomes: By broker, where it can befall one.
    """

    name: str
    story: str
    outcomes: Mapping[str, Outcome]


# --- the table ----------------------------------------------------------------------------------

CLASSIC = Broker("RabbitMQ, classic queue", "rabbitmq", "direct", "both workers share one queue")
QUORUM = Broker(
    "RabbitMQ, quorum queue",
    "rabbitmq",
    "quorum",
    "both workers share one queue; Celery supports quorum queues since 5.5",
)
RABBITMQ_BROADCAST = Broker(
    "RabbitMQ, broadcast",
    "rabbitmq",
    "broadcast",
    "`kombu.common.Broadcast`: each worker has its own queue, which is deleted when it stops",
)
TWO_QUEUES = Broker(
    "RabbitMQ, two queues",
    "rabbitmq",
    "topic",
    "a topic exchange copies each message into two queues, one for each worker",
)
LIST = Broker("Redis, list", "redis", "direct", "both workers share one queue")
REDIS_BROADCAST = Broker(
    "Redis, broadcast",
    "redis",
    "broadcast",
    "pub/sub, which stores no messages, so a waiting task occupies a worker process",
)
STANDARD = Broker(
    "SQS, standard queue", "sqs", "standard", "Celery creates the queue, and both workers share it"
)
FIFO = Broker(
    "SQS, FIFO queue",
    "sqs",
    "fifo",
    "all calls are in one message group, so a task with `acks_late` blocks those behind it",
)
FIFO_GROUPS = Broker(
    "SQS, FIFO with groups",
    "sqs",
    "groups",
    "each call has its own `MessageGroupId` and `MessageDeduplicationId`",
)
PREDEFINED = Broker(
    "SQS, predefined queue",
    "sqs",
    "predefined",
    "the queue is in `predefined_queues`, so workers can neither create nor use another one",
)
#: The visibility timeout of the next queue in seconds, and its ``maxReceiveCount``.
SHORT_VISIBILITY, MAX_RECEIVES = 9, 3
REDRIVE = Broker(
    "SQS, redrive policy",
    "sqs",
    "redrive",
    f"created outside Celery, with a visibility timeout of {SHORT_VISIBILITY} s and a "
    f"`maxReceiveCount` of {MAX_RECEIVES}, neither of which appears in the app's settings",
)
SQS = [STANDARD, FIFO, FIFO_GROUPS, PREDEFINED, REDRIVE]
BROKERS = [CLASSIC, QUORUM, RABBITMQ_BROADCAST, TWO_QUEUES, LIST, REDIS_BROADCAST, *SQS]


def _by_broker(shared: Outcome, copied: Outcome, **others: Outcome) -> Mapping[str, Outcome]:
    """The outcomes of a row: where workers share a queue, where each has a copy, and elsewhere."""
    found = {broker.name: copied if broker.is_copied else shared for broker in BROKERS}
    return {**found, **others}


def _on_rabbitmq(outcomes: Mapping[str, Outcome]) -> Mapping[str, Outcome]:
    return {broker.name: outcomes[broker.name] for broker in BROKERS if broker.server == "rabbitmq"}


def _on_sqs(outcome: Outcome) -> Mapping[str, Outcome]:
    return {broker.name: outcome for broker in SQS}


def _succeed(text: str, *bodies: int) -> Outcome:
    return Outcome(text, bodies, ["SUCCESS"] * len(bodies))


EACH_ONCE = "each call runs once"
EACH_ONCE_PER_WORKER = "each call runs once per worker"
REDELIVERED = "the killed task runs again after the visibility timeout, and each call succeeds once"

MISHAPS = [
    Mishap(
        "wait",
        'With `on_conflict="wait"`, two calls find the lock held by a third.',
        _by_broker(_succeed(EACH_ONCE, 1, 1, 1), _succeed(EACH_ONCE_PER_WORKER, 2, 2, 2)),
    ),
    Mishap(
        "join",
        'With `on_conflict="join"`, a call is repeated while the first one is running.',
        _by_broker(
            _succeed("the first call runs once, and both calls get its outcome", 1, 0),
            _succeed("each call runs once per worker, and no outcome is shared", 2, 2),
        ),
    ),
    Mishap(
        "rerun",
        'With `on_conflict="rerun"`, two more calls arrive while the first one is running.',
        _by_broker(
            Outcome(
                "the newest call runs once afterwards, and the middle one is skipped",
                [1, 0, 1],
                ["SUCCESS", "REVOKED", "SUCCESS"],
            ),
            Outcome(
                "the newest call runs once per worker afterwards, and older copies are skipped",
                [1, 0, 2],
                ["SUCCESS", "REVOKED", "SUCCESS"],
            ),
            **{
                FIFO.name: Outcome(
                    "the newest call runs last; the middle one may run too, because SQS delivers "
                    "neither while the first is running",
                    [1, 0, 1],
                    ["SUCCESS", "REVOKED or SUCCESS", "SUCCESS"],
                    most_bodies=[1, 1, 1],
                )
            },
        ),
    ),
    Mishap(
        "one_queued_one_running",
        'With `lock_scope="one_queued_one_running"`, a call is repeated twice while it is running.',
        _by_broker(
            _succeed("one runs afterwards, and the other is not published", 1, 1),
            _succeed("one runs afterwards on each worker, and the other is not published", 2, 2),
        ),
    ),
    Mishap(
        "the lock Redis is away",
        "Two calls arrive during the outage, and Redis restarts without its data.",
        _by_broker(_succeed(EACH_ONCE, 1, 1), _succeed(EACH_ONCE_PER_WORKER, 2, 2)),
    ),
    Mishap(
        "memory is short",
        "Two calls find the lock held by a third while RabbitMQ has a memory alarm, so it accepts "
        "no messages.",
        _on_rabbitmq(
            _by_broker(_succeed(EACH_ONCE, 1, 1, 1), _succeed(EACH_ONCE_PER_WORKER, 2, 2, 2))
        ),
    ),
    Mishap(
        "the queue is full",
        "Two calls find the lock held by a third while the queue is at its `x-max-length`, so it "
        "rejects new messages.",
        _on_rabbitmq(
            _by_broker(_succeed(EACH_ONCE, 1, 1, 1), _succeed(EACH_ONCE_PER_WORKER, 2, 2, 2))
        ),
    ),
    Mishap(
        "workers may not send",
        "Two calls find the lock held by a third, and the workers lack the permission "
        "`sqs:SendMessage`.",
        _on_sqs(_succeed(EACH_ONCE, 1, 1, 1)),
    ),
    Mishap(
        "a long wait",
        "Two calls wait for longer than the visibility timeout times `maxReceiveCount`. Then both "
        "workers restart. The second call raises an exception, so there is no success marker that "
        "would stop a copy of it from running.",
        {
            REDRIVE.name: Outcome(
                "each call runs once, and none is dead-lettered", [1, 1], ["SUCCESS", "FAILURE"]
            )
        },
    ),
    Mishap(
        "a worker is killed",
        "A worker is killed while it runs a task with `acks_late`, and then another call arrives.",
        _by_broker(
            _succeed(
                "the killed task runs again after `lock_ttl`, and each call succeeds once", 1, 1
            ),
            _succeed(
                "the killed worker's copies are lost, and the other worker's copies run once", 1, 1
            ),
            **{
                LIST.name: _succeed(REDELIVERED, 1, 1),
                TWO_QUEUES.name: _succeed(
                    "each call runs once per worker, as soon as both queues have a worker again",
                    2,
                    2,
                ),
                **_on_sqs(_succeed(REDELIVERED, 1, 1)),
            },
        ),
    ),
    Mishap(
        "a warm shutdown",
        "Both workers are restarted while one task is running and another is waiting.",
        _by_broker(
            _succeed("the running task finishes, and the waiting one runs after the restart", 1, 1),
            Outcome(
                "waiting copies are deleted with their queues, like those of tasks without a lock",
                [1, 0],
                ["SUCCESS", "PENDING or REVOKED or SUCCESS"],
                most_bodies=[2, 2],  # one that is in a slot may find the lock free
            ),
            **{
                TWO_QUEUES.name: _succeed(
                    "each call runs once per worker, and the waiting copies run after the restart",
                    2,
                    2,
                ),
                REDIS_BROADCAST.name: Outcome(
                    "waiting tasks end as REVOKED, and their arguments are logged",
                    [1, 0],
                    ["SUCCESS", "REVOKED"],
                ),
                **_on_sqs(
                    _succeed(
                        "the running task finishes, and the waiting one runs after the restart, or "
                        "after the visibility timeout if a stopping worker's last poll received it",
                        1,
                        1,
                    )
                ),
            },
        ),
    ),
]
