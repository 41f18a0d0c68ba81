"""Requeues a run that cannot have its lock yet, which frees its worker process (R7).

If the queue rejects the message, the worker's main process redelivers it. If that is not possible
either, the run waits in its slot. :mod:`..messages.requeueing` does the publishing.
"""

from __future__ import annotations

import time
from typing import NoReturn

from celery.exceptions import Reject

from ..callers.outcomes import store_skipped
from ..callers.results import DuplicateTaskError, RedeliverLocally, Requeued, Skipped
from ..errors import LockHeldError, SingletonError
from ..messages.headers import PINNED_KEY, Waiting
from ..messages.reprs import arguments_for_log
from ..messages.requeueing import (
    UNTRIED_FOR,
    BrokerDownError,
    RequeueError,
    log_lost_run,
    next_message_headers,
    send,
)
from ..text.loggers import get_logger
from .run import Run

logger = get_logger(__name__)


def requeue(run: Run, countdown: float, waiting: Waiting, reason: LockHeldError) -> None:
    """Requeue the run, to be delivered again after ``countdown`` seconds.

    Returns only if neither the queue nor the worker's main process takes the run. It then has to
    wait in its slot.

    Raises:
        Requeued: The run is in its queue, or with the worker's main process.
        Reject, LockHeldError: That failed, and the worker is stopping; see :func:`end_at_shutdown`.
    """
    try_requeue(run, countdown, waiting, reason)
    if run.locks.is_stopping():
        end_at_shutdown(run, reason)


def try_requeue(run: Run, delay: float, waiting: Waiting, reason: SingletonError) -> None:
    """Requeue the run and raise ``Requeued``, or raise ``RedeliverLocally`` for the main process.

    Returns if neither is possible: the run stays in its slot. After a failure, it does not try
    again for :data:`UNTRIED_FOR` seconds, unless the worker stops.
    """
    is_last_try = run.locks.is_stopping()
    if not (run.can_requeue or is_last_try):
        return
    may_redeliver_locally = run.delivery.can_redeliver_locally and not is_last_try
    waiting = waiting.with_original(run.delivery.headers, run.task.request.delivery_info)
    new_headers = next_message_headers(run.headers, delay, waiting)
    if waiting.place and not run.delivery.key:  # the main process needs it to park the run
        new_headers[PINNED_KEY] = run.key.removeprefix(run.locks.address.key_prefix)
    # A new message would reset the queue's delivery count for a run that has crashed.
    if not (may_redeliver_locally and _is_counted_by_queue(run, reason)):
        # On its way to being parked, a new run is older than all that is in its queue. So is one
        # that has just missed its turn.
        is_oldest = run.delivery.was_woken or not waiting.requeues
        to_front = bool(waiting.place) and not delay and is_oldest
        try:
            send(run.task.app, run.delivery, new_headers, is_last_try, to_front)
        except RequeueError as error:
            line = "Could not requeue task %s[%s]: %s"
            logger.debug(line, run.task.name, run.id, error, extra=run.log_fields)
            # The main process does nothing while the broker is down, so it cannot redeliver either.
            if isinstance(error, BrokerDownError):
                may_redeliver_locally = False
        else:
            raise Requeued(str(reason))
    if may_redeliver_locally:
        raise RedeliverLocally(str(reason), new_headers)
    run.blocks_until = time.monotonic() + UNTRIED_FOR


def end_at_shutdown(run: Run, reason: SingletonError) -> NoReturn:
    """End a run that waits in its slot and cannot be requeued, because its worker stops.

    Raises:
        Reject: With late acknowledgement the broker still has the message.
        Skipped, SingletonError: It was acknowledged early: the run is lost, and logged with its
            arguments. If the lock is held and the message was in several queues, the run is skipped
            and does not fail: other copies with the same task id may have succeeded.
    """
    task = run.task
    if task.acks_late:
        raise Reject(str(reason), requeue=True)
    log_lost_run(task.name, run.id, arguments_for_log(vars(task.request), run.args, run.kwargs))
    if run.delivery.is_alone or not isinstance(reason, LockHeldError):
        raise reason
    holder = reason.holder
    if holder is None or holder.task_id != run.id:  # else the holder, a copy, stores the outcome
        store_skipped(task, DuplicateTaskError(str(reason), holder), run.is_result_ignored)
    raise Skipped(str(reason))


def _is_counted_by_queue(run: Run, reason: SingletonError) -> bool:
    """Whether a run that seems to have crashed should keep its message, and not publish a new one.

    A new message would reset the queue's delivery count, and a broker policy may have set a limit
    that no worker knows. This holds only for ``same_message_for`` seconds: a crashed run's lock
    expires, but a live holder may outlast RabbitMQ's acknowledgement timeout.
    """
    delivery = run.delivery
    holder = getattr(reason, "holder", None)
    if not (run.task.acks_late and delivery.delivery_count):
        return False
    is_with_itself = holder is not None and holder.task_id == run.id
    is_recent = time.monotonic() - delivery.received_at < delivery.same_message_for
    follows_own_delivery = delivery.has_crashed or is_with_itself
    return is_recent and follows_own_delivery
