"""How a run calls the store, so that it is requeued and not lost if the store is down (R7)."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import NoReturn, TypeVar

from ..app.orphans import KeptLock, release_if_orphaned
from ..callers.results import end_succeeded_copy
from ..errors import Holder, StoreError
from ..locking.stores.base import Acquisition, Place
from ..messages.headers import GENERATION
from ..options.policies import requeue_delay
from .requeue import end_at_shutdown, try_requeue
from .run import Run

Answer = TypeVar("Answer")

#: Seconds between two checks for a worker shutdown.
POLL_INTERVAL = 0.05
#: With ``task_always_eager``, a store error is cached so that a test suite fails fast: for this
#: many times as long as the failed call took, up to this many seconds.
OUTAGE_CACHE_FACTOR = 5
MAX_OUTAGE_CACHE = 10.0


class RepeatedCallError(Exception):
    """An equal call has succeeded within the run's window. ``start`` catches this, and ends it."""

    def __init__(self, success: Holder) -> None:
        super().__init__()
        self.success = success


def acquire(run: Run, place: Place | None = None, seconds: float | None = None) -> Acquisition:
    """Try to acquire the run's lock. If it is held, take ``place`` in its line.

    With ``seconds``, first wait in line for up to that long; ``place`` is not used then.

    Raises:
        Ignore: A copy of the message has succeeded, or the store is down and the run was requeued.
        RepeatedCallError: An equal call has succeeded.
    """
    lease = run.own_lease
    operation = partial(lease.acquire, place) if seconds is None else partial(lease.wait, seconds)
    answer = call_store(run, operation)
    if answer.is_done and answer.holder.state == "succeeded":
        raise RepeatedCallError(answer.holder)
    if answer.is_done:
        end_succeeded_copy(run.task)
    if answer.generation:  # its requeues and retries must not count as newer calls
        run.headers[GENERATION] = answer.generation
    if answer.kept_since:  # a restarted Redis may still keep the lock for a finished run
        kept = KeptLock(run.key, answer.holder, answer.kept_since, answer.is_stored)
        if call_store(run, partial(release_if_orphaned, run.locks, run.task, run.options, kept)):
            return acquire(run, place, seconds)
    return _with_pause_first(run, answer) if answer.pause else answer


def is_kept_for_min_hold(answer: Acquisition) -> bool:
    """Whether the holder has finished, and the lock is only kept for its minimum hold time."""
    return answer.is_kept and not answer.is_holder_queued


def is_with_itself(run: Run, answer: Acquisition) -> bool:
    """Whether the lock is held under the run's own task id, by a copy of it or a retry."""
    return answer.holder.task_id == run.id != "" and not is_kept_for_min_hold(answer)


def _with_pause_first(run: Run, answer: Acquisition) -> Acquisition:
    """Treat a lock that is both held and paused as only paused, so that the call waits.

    The exceptions are a run that has the holder's task id, or is waiting for the holder's result.
    """
    is_awaited = answer.holder.task_id == run.waiting.joined != ""
    if not answer.pause or answer.is_superseded or is_awaited or is_with_itself(run, answer):
        return answer
    return answer._replace(
        holder=answer.pause,
        is_paused=True,
        is_kept=False,
        is_holder_queued=False,
        is_same_call=False,
    )


def call_store(run: Run, operation: Callable[[], Answer]) -> Answer:
    """Return the result of ``operation``, a call to the store. If that fails, requeue the run.

    An eager run has no queue, so it fails instead.

    Raises:
        StoreError: The run is eager, and the store did not answer.
        Requeued: The store did not answer; the run is in its queue again.
        Reject, StoreError: Neither the store nor the broker answers, and the worker stops.
    """
    outages, asked_at = run.locks.outages, time.time()
    if outages.remembered and run.is_eager:
        outages.raise_remembered()
    failure = None
    try:
        answer = operation()
    except StoreError as error:
        failure = error
    if failure:  # outside the except block, or the error that ends the run would chain it
        answer = _requeue_or_retry(run, operation, failure, asked_at)
    if outages.unanswered:
        outages.record_success(run.key)
    if run.waiting.away_since is not None:
        run.waiting = run.waiting.after_outage()
    return answer


def _requeue_or_retry(
    run: Run, operation: Callable[[], Answer], error: StoreError, asked_at: float
) -> Answer:
    """Requeue the run after ``error``. While the broker is down too, keep retrying the store."""
    if run.is_eager:
        _fail_eager_run(run, error, time.time() - asked_at)
    tries = 0
    while True:
        run.locks.outages.record_failure(error, run.key)
        run.waiting = run.waiting.in_outage(asked_at)
        delay = requeue_delay(run.waiting.requeues + tries)
        try_requeue(run, delay, run.waiting.with_outage_requeue(), error)
        _sleep(run, delay, error)
        tries += 1
        try:
            return operation()
        except StoreError as again:
            error = again


def _sleep(run: Run, seconds: float, reason: StoreError) -> None:
    """Sleep for ``seconds``. If the worker stops meanwhile, end the run with an exception."""
    give_up_at = time.monotonic() + seconds
    while time.monotonic() < give_up_at and not run.locks.is_stopping():
        time.sleep(POLL_INTERVAL)
    if run.locks.is_stopping():
        end_at_shutdown(run, reason)


def _fail_eager_run(run: Run, error: StoreError, seconds: float) -> NoReturn:
    """Raise the store's error in an eager run. ``seconds`` is how long the failed call took.

    With ``task_always_eager`` the error is cached for a while, so that a test suite fails fast.
    """
    outages, with_advice = run.locks.outages, with_eager_advice(error)
    outages.record_failure(error, run.key, "eager tasks fail")
    if run.task.app.conf.task_always_eager:
        outages.remember(with_advice, min(OUTAGE_CACHE_FACTOR * seconds, MAX_OUTAGE_CACHE))
    raise with_advice from error


def with_eager_advice(error: StoreError) -> StoreError:
    """A copy of the error whose message adds the settings that let tests run without Redis."""
    return StoreError(
        f"{error}. Eager tasks need the lock store too. In tests, set singleton_store_url = "
        "'memory://' or singleton_enabled = False",
        error.is_unsent,
    )
