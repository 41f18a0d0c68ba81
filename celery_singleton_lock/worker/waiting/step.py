"""How Celery's consumer gets a :class:`Parking`, and asks it about each run."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from celery import bootsteps

from ...app.locks import AppLocks
from ...options.lock_options import is_enabled
from ..brokers.ack_timeout import reconnect_after_timeouts
from ..brokers.redis_restore import EarlyReturnStep
from .parking import Parking, parking_of


class ParkingStep(bootsteps.StartStopStep):
    """Celery's consumer gets a new :class:`Parking` with each connection to the broker."""

    requires = (EarlyReturnStep,)  # so runs leave their lines before their messages are requeued

    def include_if(self, consumer: Any) -> bool:
        """Leave this step out if ``singleton_enabled`` is False."""
        return is_enabled(consumer.app)

    def start(self, consumer: Any) -> None:
        """Begin to park runs, now that the consumer has a new connection."""
        # Otherwise, Celery would lower the prefetch count after the next connection loss. It would
        # then raise it again to a number that leaves out the messages that are parked, or wait for
        # their eta.
        consumer.app.conf.worker_enable_prefetch_count_reduction = False
        consumer.singleton_parking = Parking(consumer, AppLocks.of(consumer.app))
        reconnect_after_timeouts(consumer)

    def stop(self, consumer: Any) -> None:
        """Forget the parked runs, because the connection is gone or the worker stops."""
        parking, consumer.singleton_parking = parking_of(consumer), None
        if parking:
            parking.close()

    def register_with_event_loop(self, consumer: Any, hub: Any) -> None:
        """Celery's hook for each connection: have its loop start the runs that get their lock."""
        consumer.singleton_parking.attach_to_loop(hub)


@contextmanager
def asked_before_the_pool(consumer: Any) -> Iterator[None]:
    """Have strategies that Celery makes in this block ask :class:`Parking` about each run.

    A strategy receives the messages of one task, and sends their runs to the pool. It uses the
    handler that the consumer has when the strategy is made.
    """
    to_pool = consumer.on_task_request

    def handle(request: Any) -> None:
        parking = parking_of(consumer)
        if not (parking and parking.try_park(request)):
            consumer.on_task_request(request)

    consumer.on_task_request = handle
    try:
        yield
    finally:
        consumer.on_task_request = to_pool
