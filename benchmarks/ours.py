"""What the benchmarks use of the package, all in one place."""

from __future__ import annotations

import inspect
import os
import secrets
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from itertools import count
from typing import Any

from celery import Celery

from celery_singleton_lock import lock
from celery_singleton_lock.locking.binding import Parameters
from celery_singleton_lock.locking.derivation import call_key
from celery_singleton_lock.locking.stores import store_from_url
from celery_singleton_lock.locking.stores.base import Claimant, LockRequest
from celery_singleton_lock.messages.delivery import new_message_id
from celery_singleton_lock.worker.backlog import open_broker
from celery_singleton_lock.worker.backlog.rabbitmq import backlog_queue_name

#: Options of a task of which there is one from its publish to its end.
ONE_IN_TOTAL: dict[str, Any] = {"lock_scope": "one_in_total"}
KEY = "singleton:{7}:1:report:42"
TTL = 60.0

#: How to acquire and how to release.
Verbs = tuple[Callable[[], object], Callable[[], object]]


def app_of(url: str, ttl: float = TTL) -> Celery:
    """An app whose locks live at ``url``."""
    app = Celery("benchmarks", broker="memory://", set_as_current=False)
    app.conf.singleton_store_url = url
    app.conf.singleton_lock_ttl = ttl
    return app


@contextmanager
def store(url: str) -> Iterator[Verbs]:
    """What a run asks of the store, and nothing else."""
    owner_token, me = secrets.token_hex(16), Claimant("", "here", os.getpid())
    with closing(store_from_url(url, "benchmark")) as asked:
        yield (
            lambda: asked.acquire(LockRequest(KEY, owner_token, TTL, me)),
            lambda: asked.release(KEY, owner_token),
        )


@contextmanager
def manual(url: str) -> Iterator[Verbs]:
    """``lock(app, "inventory", sku)``, made anew each time; the process waits in line."""
    app, held = app_of(url), []
    # A process's first lock also connects, and asks whether Redis has lost its data. That would
    # be counted as a hand-over, and as the moment at which the process joins the line.
    with lock(app, "warm-up", os.getpid()):
        pass

    def acquire() -> None:
        lease = lock(app, "inventory", "anvil").acquire(wait_timeout=TTL)
        assert lease
        held.append(lease)

    yield acquire, lambda: held.pop().release()


@contextmanager
def with_new_names(url: str) -> Iterator[Verbs]:
    """``with lock(app, name, sku):``, in two halves, and with a new name each time."""
    app, held, numbers = app_of(url), [], count()

    def enter() -> None:
        held.append(lock(app, f"inventory:{next(numbers)}", "anvil"))
        held[-1].__enter__()

    yield enter, lambda: held.pop().__exit__(None, None, None)


def take(app: Celery, number: int) -> Any:
    """One of many leases."""
    lease = lock(app, "many", number).acquire()
    assert lease
    return lease


def _body(order_id: int, value: object) -> None:
    """The task whose keys are made."""


PARAMETERS = Parameters(inspect.signature(_body))


def key(args: Sequence[Any]) -> str:
    """The lock key of a call with these arguments."""
    return call_key("singleton:", "buy", "buy", PARAMETERS, None, args, {})


def message_id() -> str:
    """An id as the package gives it to a message that is published now."""
    return new_message_id()


def queued(app: Celery, connection: Any, queue: str) -> int:
    """How many messages of a queue wait for a worker."""
    with closing(open_broker(app, connection)) as broker:
        return broker.length(queue)


def in_backlogs(app: Celery, connection: Any, queue: str) -> int:
    """How many calls are in the backlogs of a queue."""
    with closing(open_broker(app, connection)) as broker:
        return sum(broker.counts([queue]).values())


def backlog_queues(app: Celery, connection: Any, queue: str) -> list[str]:
    """The names of a queue's backlogs in RabbitMQ."""
    with closing(open_broker(app, connection)) as broker:
        return [backlog_queue_name(backlog) for backlog in broker.counts([queue])]


def requeue(app: Celery, queue: str) -> None:
    """Move all calls from the backlogs of a queue back into it, as before an uninstall."""
    with app.connection_for_write() as connection, closing(open_broker(app, connection)) as broker:
        for backlog in broker.counts([queue]):
            while broker.requeue(backlog):
                pass
