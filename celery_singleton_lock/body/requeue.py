"""A run leaves its slot without its lock: it goes back to its queue, and is not lost (R7).

If its queue does not take it, the worker's main process does, or it waits in its slot.
The message itself is published again in :mod:`..messages.requeueing`.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TYPE_CHECKING, NoReturn, TypeVar

from celery.exceptions import Reject

from ..callers.canvas import store_skipped
from ..callers.results import DuplicateTaskError, RedeliverLocally, Requeued, Skipped
from ..errors import LockHeldError, SingletonError, StoreError
from ..escaping import logger_of
from ..messages.headers import PINNED_KEY, Waiting
from ..messages.requeueing import (
    UNTRIED_FOR,
    BrokerAwayError,
    RequeueError,
    log_lost_run,
    next_message_headers,
    send,
)
from ..options.policies import requeue_delay
from .poison import is_counted_by_queue

if TYPE_CHECKING:
    from .run import Run

logger = logger_of(__name__)

Answer = TypeVar("Answer")

#: Seconds between two looks whether the worker stops.
LOOK_EVERY = 0.05
#: With ``task_always_eager`` a store that was away is not asked again for so many times as long as
#: it took to find that out, and so many seconds at most: a suite of tests soon fails.
REMEMBERED_FOR = 5
LONGEST_REMEMBERED = 10.0


def requeue(run: Run, countdown: float, waiting: Waiting, reason: LockHeldError) -> None:
    """Put the run back into its queue.

    Returns only if neither the queue nor the worker's main process takes the run. It then has to
    wait in its slot.

    Raises:
        Requeued: The run is in its queue, or with the worker's main process.
        Reject, LockHeldError: Nothing takes it, and the worker stops; see :func:`_lose`.
    """
    _requeue_now(run, countdown, waiting, reason)
    if run.locks.is_stopping():
        _lose(run, reason)


def ask_again(
    run: Run, question: Callable[[], Answer], error: StoreError, asked_at: float
) -> Answer:
    """After a failed store call, requeue the run. While that fails too, repeat the call.

    Args:
        run: The run; an eager one fails at once.
        question: The call to the store.
        error: What that call has raised.
        asked_at: When it was first made, in seconds since the epoch.

    Raises:
        Requeued: The run was requeued.
        StoreError: The run is eager.
        Reject, StoreError: The run cannot be requeued, and the worker stops.
    """
    if run.is_eager:
        _fail_eager_run(run, error, time.time() - asked_at)
    tries = 0
    while True:
        run.locks.outages.record_failure(error, run.key)
        run.waiting = run.waiting.in_outage(asked_at)
        delay = requeue_delay(run.waiting.requeues + tries)
        _requeue_now(run, delay, run.waiting, error)
        _pause(run, delay, error)
        tries += 1
        try:
            return question()
        except StoreError as again:
            error = again


def _pause(run: Run, seconds: float, reason: SingletonError) -> None:
    """Sleep for ``seconds``. If the worker stops meanwhile, end the run with an exception."""
    give_up_at = time.monotonic() + seconds
    while time.monotonic() < give_up_at and not run.locks.is_stopping():
        time.sleep(LOOK_EVERY)
    if run.locks.is_stopping():
        _lose(run, reason)


def _fail_eager_run(run: Run, error: StoreError, seconds: float) -> NoReturn:
    """Raise the store's error in an eager run. ``seconds`` is how long the failed call took.

    With ``task_always_eager`` the error is cached for a while, so that a test suite fails fast.
    """
    outages, with_advice = run.locks.outages, with_eager_advice(error)
    outages.record_failure(error, run.key, "eager runs fail")
    if run.task.app.conf.task_always_eager:
        outages.remember(with_advice, min(REMEMBERED_FOR * seconds, LONGEST_REMEMBERED))
    raise with_advice from error


def with_eager_advice(error: StoreError) -> StoreError:
    """A copy of the error whose message adds the settings that let tests run without Redis."""
    return StoreError(
        f"{error}. Eager runs need their locks too: in tests, set singleton_store_url = "
        "'memory://', or singleton_enabled = False",
        error.is_unsent,
    )


def _requeue_now(run: Run, delay: float, waiting: Waiting, reason: SingletonError) -> None:
    """Requeue the run and raise ``Requeued``, or raise ``RedeliverLocally`` for the main process.

    Returns if neither is possible: the run stays in its slot. After a failed try, it makes no other
    for :data:`UNTRIED_FOR` seconds, unless the worker stops.
    """
    is_last_try = run.locks.is_stopping()
    if not (run.can_requeue or is_last_try):
        return
    may_redeliver_locally = run.delivery.can_redeliver_locally and not is_last_try
    new_headers = next_message_headers(run.headers, delay, waiting)
    if waiting.place and not run.delivery.key:  # the main process needs it to hold the run back
        new_headers[PINNED_KEY] = run.key.removeprefix(run.locks.address.key_prefix)
    # A new message would reset the queue's delivery count for a run that has died.
    if not (may_redeliver_locally and is_counted_by_queue(run, reason)):
        try:
            send(run.task.app, run.delivery, new_headers, is_last_try)
        except RequeueError as error:
            line = "Task %s[%s] cannot go back: %s"
            logger.debug(line, run.task.name, run.id, error, extra=run.fields)
            # The main process does nothing while the broker is away, so it cannot keep the run.
            may_redeliver_locally &= not isinstance(error, BrokerAwayError)
        else:
            raise Requeued(str(reason))
    if may_redeliver_locally:
        raise RedeliverLocally(str(reason), new_headers)
    run.stays_until = time.monotonic() + UNTRIED_FOR


def _lose(run: Run, reason: SingletonError) -> NoReturn:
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
    log_lost_run(task.name, run)
    if run.delivery.is_alone or not isinstance(reason, LockHeldError):
        raise reason
    holder = reason.holder
    if holder is None or holder.task_id != run.id:  # else the holder, a copy, stores the outcome
        store_skipped(task, DuplicateTaskError(str(reason), holder), run.is_ignored)
    raise Skipped(str(reason))
