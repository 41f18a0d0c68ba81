"""How Celery's consumer gets a :class:`Parking`, and asks it about each run."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial, wraps
from typing import Any

from celery import bootsteps

from ...app.locks import AppLocks
from ...options.lock_options import is_enabled
from ..base_request import BaseRequest
from ..brokers.base import fetched_from
from ..brokers.limits import learn_from_errors
from ..brokers.redis_restore import EarlyRestoreStep
from ..revoke_record import get_revoke_record
from .intake import POLL_INTERVAL
from .parking import PARKING, Parking, get_parking


class ParkingStep(bootsteps.StartStopStep):
    """Celery's consumer gets a new :class:`Parking` with each connection to the broker."""

    requires = (EarlyRestoreStep,)  # so runs leave their lines before their messages are requeued

    def include_if(self, consumer: Any) -> bool:
        """Leave this step out if ``singleton_enabled`` is False."""
        return is_enabled(consumer.app)

    def start(self, consumer: Any) -> None:
        """Begin to park runs, now that the consumer has a new connection."""
        # Otherwise, Celery would lower the prefetch count after the next connection loss. It would
        # then raise it again to a number that leaves out the messages that are parked, or wait for
        # their eta.
        consumer.app.conf.worker_enable_prefetch_count_reduction = False
        PARKING.set(consumer, Parking(consumer, AppLocks.of(consumer.app)))
        learn_from_errors(consumer)
        consumer.cancel_task_queue = partial(_cancel_task_queue, consumer)
        consumer.add_task_queue = partial(_add_task_queue, consumer)
        if consumer.hub is None:
            consumer.connection.drain_events = partial(_drain_events, consumer, consumer.connection)

    def stop(self, consumer: Any) -> None:
        """Give up the parked runs, because the connection is gone or the worker stops."""
        if (parking := get_parking(consumer)) and consumer.blueprint.state != bootsteps.RUN:
            consumer.perform_pending_operations()  # with gevent, Celery 5.4 would drop its acks
            parking.stop()
        parking = get_parking(consumer)
        PARKING.set(consumer, None)
        if parking:
            parking.close()

    def register_with_event_loop(self, consumer: Any, hub: Any) -> None:
        """Celery's hook for each connection: have its loop start the runs that get their lock."""
        if parking := get_parking(consumer):
            parking.attach_to_loop(hub)


def _drain_events(consumer: Any, connection: Any, **options: Any) -> Any:
    """Wait for a message, in a worker without an event loop, such as one on gevent.

    Only between two waits does it see that it may read again. If parked runs use up its prefetch
    count, they would be done long before that, and its slots idle for the rest of two seconds.
    """
    parking = get_parking(consumer)
    if options.get("timeout") and parking and parking.counts_against_prefetch:
        options["timeout"] = min(options["timeout"], POLL_INTERVAL)
    return type(connection).drain_events(connection, **options)


def _add_task_queue(consumer: Any, *args: Any, **kwargs: Any) -> None:
    """Celery's ``add_consumer``, which also looks for backlogs before the first message comes."""
    type(consumer).add_task_queue(consumer, *args, **kwargs)
    if parking := get_parking(consumer):
        parking.join_queue()


def _cancel_task_queue(consumer: Any, queue: str) -> None:
    """Celery's ``cancel_consumer``, which also hands back the runs that are parked."""
    cancel = partial(type(consumer).cancel_task_queue, consumer, queue)
    if parking := get_parking(consumer):
        alias_of = consumer.app.amqp.queues.aliases.get(queue, queue)
        parking.leave_queue(getattr(alias_of, "name", alias_of), cancel)
    else:
        cancel()


def parking_strategy(consumer: Any, make_strategy: Callable[[], Any]) -> Callable[..., Any]:
    """Make a strategy that asks :class:`Parking` about each message and each run.

    A strategy receives the messages of one task, and sends their runs to the pool. It uses the
    handlers that the consumer has when the strategy is made.
    """
    to_pool = consumer.on_task_request
    to_pool_when_due = consumer.apply_eta_task

    def handle(request: BaseRequest) -> None:
        parking = get_parking(consumer)
        if not (parking and parking.try_park(request)):
            consumer.on_task_request(request)

    def apply_eta_task(request: BaseRequest) -> None:
        parking = get_parking(consumer)
        if parking:
            if parking.overflow.sends_back_due_run(request):
                return
            if request.waiting.place or not request.delivery.can_be_parked:
                parking.note_passing(request)
        consumer.apply_eta_task(request)

    consumer.on_task_request = handle
    consumer.apply_eta_task = apply_eta_task
    try:
        strategy = outage_strategy(consumer, make_strategy)
    finally:
        consumer.on_task_request = to_pool
        consumer.apply_eta_task = to_pool_when_due

    def receive(message: Any, body: Any, ack: Any, reject: Any, *args: Any, **kwargs: Any) -> Any:
        parking = get_parking(consumer)
        if parking and parking.diverts(message):
            return None
        if fetched_from(message):
            if record := get_revoke_record(consumer):
                record.on_fetch()
            if getattr(consumer.pool, "is_green", False):
                # Before 5.7, Celery would wait for the next message, which only this ack can bring.
                ack = message.ack_log_error
                reject = message.reject_log_error
        return strategy(message, body, ack, reject, *args, **kwargs)

    return receive


def outage_strategy(consumer: Any, make_strategy: Callable[[], Any]) -> Any:
    """Make a strategy under which the runs that an outage has delayed take turns."""

    def when_due(to_pool: Callable[..., None], request: BaseRequest, *args: Any) -> None:
        parking = get_parking(consumer)
        if parking and request.waiting.away_since is not None:
            parking.outage_retries.add(request, partial(to_pool, request, *args))
        else:
            to_pool(request, *args)

    with ExitStack() as stack:
        for name in "apply_eta_task", "_limit_post_eta":  # the second with Celery's rate_limit
            if own := getattr(consumer, name, None):
                setattr(consumer, name, wraps(own)(partial(when_due, own)))
                stack.callback(setattr, consumer, name, own)
        return make_strategy()
