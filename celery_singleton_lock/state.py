"""What this package remembers about Celery's objects: an app, a task, and a worker's consumer.

Each has one attribute for that, so the state ends with its object. A forked child starts with a
copy, and a spawned one gets a part of it. The imports are only for the annotations.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar
from weakref import WeakKeyDictionary

if TYPE_CHECKING:
    from concurrent.futures import Future
    from socket import socket

    from .app.address import StoreAddress
    from .app.background import BackgroundJobs
    from .app.hooks import AppHooks
    from .app.locks import AppLocks
    from .app.shared_memory import SharedMemory
    from .messages.requeueing import RequeueError
    from .messages.routing import Source
    from .options.lock_options import LockOptions
    from .testing.timetable import Timetable
    from .worker.brokers.redis_restore import EarlyRestore
    from .worker.local_redelivery import LocalRedelivery
    from .worker.revoke_record import RevokeRecord
    from .worker.waiting.parking import Parking

State = TypeVar("State")


@dataclass
class AppState:
    """The state of a Celery app. Times are by the monotonic clock."""

    #: Where its lock store is. Children inherit this, so they need no broker to find it.
    address: StoreAddress | None = None
    #: Process id → the thread that looks for that address, while coroutines wait for it.
    searches: dict[int, Future[AppLocks]] = field(default_factory=dict)
    #: Process id → the store and the renewal thread. A child must not use those of its parent.
    locks: dict[int, AppLocks] = field(default_factory=dict)
    #: What a worker shares with its children. If threads race to add this, the first entry counts.
    shared_memory: list[SharedMemory] = field(default_factory=list)
    #: In a worker with workflows: its main process, and the socket by which children reach that.
    unsent_ends: tuple[int, socket] | None = None
    #: What features have added for all its tasks.
    hooks: tuple[AppHooks, ...] = ()
    #: Setting → a fingerprint of the changed settings, and its value at that time.
    settings: dict[str, tuple[object, Any]] = field(default_factory=dict)
    #: Likewise a fingerprint, and the options of the manual locks that were used since.
    manual_locks: tuple[object, dict[object, LockOptions]] | None = None
    #: The lock name of each task that was bound → its ``lock_headers``, which manual locks need.
    #: Under the empty name are those of the app's setting.
    lock_headers: dict[str, tuple[str, ...]] = field(default_factory=dict)
    #: A weak reference to the consumer of the worker that runs in this process.
    consumer: Callable[[], Any] | None = None
    #: In a worker and its children: its node name.
    worker_name: str = ""
    #: Likewise the values of ``--time-limit`` and ``--soft-time-limit``.
    worker_time_limits: tuple[float | None, float | None] = None, None
    #: Likewise what follows ``celery -A``, for the threads that cannot see the command line.
    typed_name: str = ""
    #: Functions, as "module:name", that each spawned pool process calls with the app. They connect
    #: the receivers that a forked process inherits.
    child_setup: set[str] = field(default_factory=set)
    #: Lock name → the priorities of the calls that have waited in this worker.
    waiting_priorities: dict[str, list[Any]] = field(default_factory=dict)
    #: Queue that has just refused a message → until when it is not tried, and what to raise.
    refusing_queues: dict[str, tuple[float, type[RequeueError]]] = field(default_factory=dict)
    #: Until when commands, metrics and the admin do not ask a broker that has failed.
    broker_spared_until: float = 0.0
    #: In a user's tests: the eager calls that wait for ``let_time_pass()``.
    timetable: Timetable | None = None


class TimedOutWait(NamedTuple):
    """A call that waited briefly for a holder to release its lock, which the holder did not do."""

    parent_id: str | None = None
    published_at: float = 0.0
    holder_fencing_token: int | None = None


@dataclass
class TaskState:
    """The state of a task, in one process."""

    #: The warnings that were logged, because each is logged only once.
    warned: set[str] = field(default_factory=set)
    #: Whether another base class holds its calls back, so that none can be deduplicated.
    publishes_later: bool = False
    #: The last wait that timed out. Similar calls then do not wait.
    timed_out_wait: TimedOutWait = field(default_factory=TimedOutWait)


@dataclass
class BrokerLimits:
    """What a worker knows of the limits of its RabbitMQ: see ``worker/brokers/limits``."""

    #: The ``consumer_timeout`` in seconds, once the worker has exceeded it.
    ack_timeout: float | None = None
    #: Each message that is in this process → when it came, by the monotonic clock.
    arrivals: WeakKeyDictionary[Any, float] = field(default_factory=WeakKeyDictionary)
    #: Until an error names another number, the default of Amazon MQ.
    consumers_per_channel: int = 10
    #: How many channels it has opened for backlogs, and how many it may if that was too many.
    open_channels: int = 0
    channels: int | None = None
    #: Whether a queue without ``x-queue-type`` has turned out to be a classic one.
    is_classic_by_default: bool = False


@dataclass
class ConsumerState:
    """The state of a worker's consumer, which outlasts its connections to the broker."""

    #: The runs that wait in this worker. Each connection has its own.
    parking: Parking | None = None
    #: With Redis as the broker: returns the waiting messages of a worker that has crashed.
    early_restore: EarlyRestore | None = None
    #: Takes the runs that their queue has refused.
    redelivery: LocalRedelivery | None = None
    #: The task ids that were revoked; ``None`` if the lock store cannot record them.
    revoke_record: RevokeRecord | None = None
    #: The thread that calls the broker about backlogs.
    broker_jobs: BackgroundJobs | None = None
    limits: BrokerLimits = field(default_factory=BrokerLimits)
    #: Queue name → the queue, the app's queues, their number, and what follows from these.
    sources: dict[str, tuple[Any, Any, int, Source]] = field(default_factory=dict)
    #: kombu's consumer for the current connection, and queue name → the tag that it had before.
    old_tags: tuple[Any, dict[str, str]] | None = None
    #: The warnings that were logged, because each is logged only once.
    warned: set[str] = field(default_factory=set)


def _accessor(new_state: Callable[[Any], State]) -> Callable[[Any], State]:
    def get_state(owner: Any) -> State:
        # setdefault() is atomic. A mutex could be held by another thread at the moment of a fork.
        attributes = vars(owner)
        found = attributes.get("_singleton_state")
        return found or attributes.setdefault("_singleton_state", new_state(owner))  # type: ignore[no-any-return]

    return get_state


#: In a spawned pool process: the app that runs the tasks.
_spawned_apps: list[Any] = []
#: The settings that decide where an app's locks are.
_LOCATION = "singleton_store_url", "singleton_key_prefix", "result_backend", "broker_url"


def share_state_with_twins(app: Any) -> None:
    """In a spawned pool process, have the user's ``app`` object count as the one that runs tasks.

    Celery has unpickled the one, and importing the tasks creates the other. With a state of its
    own, ``lock(app, ...)`` in a task would wait for the lock that this very task holds.
    """
    _spawned_apps.append(app)


def _new_app_state(app: Any) -> AppState:
    for spawned in _spawned_apps:
        if _identity(app) == _identity(spawned):
            return app_state(spawned)
    return AppState()


def _identity(app: Any) -> list[Any]:
    return [app.main, *(app.conf.get(name) or app.conf.get(name.upper()) for name in _LOCATION)]


app_state = _accessor(_new_app_state)
task_state = _accessor(lambda _: TaskState())
consumer_state = _accessor(lambda _: ConsumerState())
