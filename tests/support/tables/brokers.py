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
        kind: Of its queues. ``broker_tasks.queues_of`` takes those of SQS for ``"direct"``.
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

CLASSIC = Broker("RabbitMQ, classic queue", "rabbitmq", "direct", "both workers share it")
QUORUM = Broker(
    "RabbitMQ, quorum queue", "rabbitmq", "quorum", "the same; from Celery 5.5 on, as Celery itself"
)
RABBITMQ_BROADCAST = Broker(
    "RabbitMQ, broadcast",
    "rabbitmq",
    "broadcast",
    "`kombu.common.Broadcast`: each worker has a queue, which is deleted with it",
)
TWO_QUEUES = Broker(
    "RabbitMQ, two queues",
    "rabbitmq",
    "topic",
    "a topic exchange copies each message into both, and each worker has one",
)
LIST = Broker("Redis, list", "redis", "direct", "both workers share it")
REDIS_BROADCAST = Broker(
    "Redis, broadcast",
    "redis",
    "broadcast",
    "pub/sub: nothing is kept for a worker, so a run waits in its slot",
)
STANDARD = Broker(
    "SQS, standard queue", "sqs", "standard", "Celery creates it; both workers share it"
)
FIFO = Broker(
    "SQS, FIFO queue",
    "sqs",
    "fifo",
    "all calls are in one message group, so a late-acknowledged run blocks those behind it",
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
    "it is in `predefined_queues`, so workers can neither create nor use another one",
)
#: The visibility timeout of the next queue in seconds, and its ``maxReceiveCount``.
SHORT_VISIBILITY, MAX_RECEIVES = 9, 3
REDRIVE = Broker(
    "SQS, redrive policy",
    "sqs",
    "redrive",
    f"created outside Celery, with a visibility timeout of {SHORT_VISIBILITY} s and a "
    f"`maxReceiveCount` of {MAX_RECEIVES}, which are in no setting of the app",
)
SQS = [STANDARD, FIFO, FIFO_GROUPS, PREDEFINED, REDRIVE]
BROKERS = [CLASSIC, QUORUM, RABBITMQ_BROADCAST, TWO_QUEUES, LIST, REDIS_BROADCAST, *SQS]


def _by_broker(shared: Outcome, copied: Outcome, **others: Outcome) -> Mapping[str, Outcome]:
    """The outcomes of a row: where workers share a queue, where each has a copy, and elsewhere."""
    found = {each.name: copied if each.is_copied else shared for each in BROKERS}
    return {**found, **others}


def _on_rabbitmq(outcomes: Mapping[str, Outcome]) -> Mapping[str, Outcome]:
    return {each.name: outcomes[each.name] for each in BROKERS if each.server == "rabbitmq"}


def _on_sqs(outcome: Outcome) -> Mapping[str, Outcome]:
    return {each.name: outcome for each in SQS}


def _succeed(text: str, *bodies: int) -> Outcome:
    return Outcome(text, bodies, ["SUCCESS"] * len(bodies))


EACH_ONCE = "each call runs once"
EACH_ONCE_PER_WORKER = "each call runs once per worker"

MISHAPS = [
    Mishap(
        "wait",
        "Two calls meet a third one's lock, under `wait`.",
        _by_broker(_succeed(EACH_ONCE, 1, 1, 1), _succeed(EACH_ONCE_PER_WORKER, 2, 2, 2)),
    ),
    Mishap(
        "join",
        "A call is made again during its run, under `join`.",
        _by_broker(
            _succeed("the first runs once, and both share its outcome", 1, 0),
            _succeed("each call runs once per worker, and shares no outcome", 2, 2),
        ),
    ),
    Mishap(
        "rerun",
        "Two updates come during the run of a third one, under `rerun`.",
        _by_broker(
            Outcome(
                "the newest follows once; the one between is skipped",
                [1, 0, 1],
                ["SUCCESS", "REVOKED", "SUCCESS"],
            ),
            Outcome(
                "the newest follows once per worker; older copies are skipped",
                [1, 0, 2],
                ["SUCCESS", "REVOKED", "SUCCESS"],
            ),
            **{
                FIFO.name: Outcome(
                    "the newest runs last; the one between may run too, because SQS held both back",
                    [1, 0, 1],
                    ["SUCCESS", "REVOKED or SUCCESS", "SUCCESS"],
                    most_bodies=[1, 1, 1],
                )
            },
        ),
    ),
    Mishap(
        "one_queued_one_running",
        'A call is made twice during its run, with `lock_scope="one_queued_one_running"`.',
        _by_broker(
            _succeed("one follows, and the other is not published", 1, 1),
            _succeed("one follows per worker, and the other is not published", 2, 2),
        ),
    ),
    Mishap(
        "the lock Redis is away",
        "Two calls arrive while it is down, and it comes back empty.",
        _by_broker(_succeed(EACH_ONCE, 1, 1), _succeed(EACH_ONCE_PER_WORKER, 2, 2)),
    ),
    Mishap(
        "memory is short",
        "RabbitMQ raises an alarm, and takes no message while two calls meet a third one's lock.",
        _on_rabbitmq(
            _by_broker(_succeed(EACH_ONCE, 1, 1, 1), _succeed(EACH_ONCE_PER_WORKER, 2, 2, 2))
        ),
    ),
    Mishap(
        "the queue is full",
        "Likewise, but the queue has its `x-max-length`, and rejects what is published.",
        _on_rabbitmq(
            _by_broker(_succeed(EACH_ONCE, 1, 1, 1), _succeed(EACH_ONCE_PER_WORKER, 2, 2, 2))
        ),
    ),
    Mishap(
        "workers may not send",
        "Workers lack the permission `sqs:SendMessage` while two calls find a third one's lock.",
        _on_sqs(_succeed(EACH_ONCE, 1, 1, 1)),
    ),
    Mishap(
        "a long wait",
        "Two calls wait for longer than the visibility timeout times `maxReceiveCount`. Then both "
        "workers restart. The second call raises, so no stored success stops a copy of it.",
        {
            REDRIVE.name: Outcome(
                "each call runs once, and none is dead-lettered", [1, 1], ["SUCCESS", "FAILURE"]
            )
        },
    ),
    Mishap(
        "a worker is killed",
        "The worker of a run that is acknowledged late is killed, and another call comes.",
        _by_broker(
            _succeed("the dead run comes again after one ttl; each succeeds once", 1, 1),
            _succeed("copies end with their worker; the other one's run once", 1, 1),
            **{
                LIST.name: _succeed("the same, after the visibility timeout", 1, 1),
                TWO_QUEUES.name: _succeed(
                    "each runs once per worker, when one consumes that queue again", 2, 2
                ),
                **_on_sqs(
                    _succeed(
                        "the dead run comes again after the visibility timeout; each succeeds once",
                        1,
                        1,
                    )
                ),
            },
        ),
    ),
    Mishap(
        "a warm shutdown",
        "Both workers are stopped while a call runs and another waits, and start again.",
        _by_broker(
            _succeed("the run ends first; the other runs after the restart", 1, 1),
            Outcome(
                "copies that wait end with their queues, as plain tasks' do",
                [1, 0],
                ["SUCCESS", "PENDING or REVOKED or SUCCESS"],
                most_bodies=[2, 2],  # one that is in a slot may find the lock free
            ),
            **{
                TWO_QUEUES.name: _succeed(
                    "each runs once per worker, the rest after the restart", 2, 2
                ),
                REDIS_BROADCAST.name: Outcome(
                    "runs that wait end as REVOKED, and their arguments are logged",
                    [1, 0],
                    ["SUCCESS", "REVOKED"],
                ),
                **_on_sqs(
                    _succeed(
                        "the run ends first; the other runs after the restart, or after the "
                        "visibility timeout if a stopping worker's last poll has taken it",
                        1,
                        1,
                    )
                ),
            },
        ),
    ),
]
