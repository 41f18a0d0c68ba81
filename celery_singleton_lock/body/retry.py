"""Keeps the lock or the reservation of a run for its retry, if the options ask for that."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from celery.exceptions import Retry

from ..errors import KeyDerivationError, StoreError
from ..escaping import get_logger
from ..locking.store_lease import StoreLease
from ..messages.headers import PINNED_KEY, RESERVED
from ..options.lock_options import LONGEST
from ..publishing.calls import make_call
from ..publishing.reservations import Call, reserved_key, seconds_until
from .run import Run

logger = get_logger(__name__)


def retry_call(run: Run, args: Any, kwargs: Any, headers: Any) -> Call | None:
    """The call of a retry with these arguments; ``None`` if the run has no lock of its own.

    If one of the task's ``lock_headers`` is not in ``headers``, it counts as unchanged.
    """
    task = run.task
    if not isinstance(run.lease, StoreLease):
        return None
    own = run.options.header_values(task.request.headers)
    values = own | run.options.header_values(headers)
    if args is None and kwargs is None and values == own:
        # The body may have changed the arguments in place, but this is still the same call. So
        # keep its key.
        key = run.key.removeprefix(run.locks.address.key_prefix)
        same = task.request.args or (), task.request.kwargs or {}
        return Call(run.options, key, *same, is_key_pinned=True)
    args = task.request.args if args is None else args
    kwargs = task.request.kwargs if kwargs is None else kwargs
    call = make_call(task, args, kwargs)
    return call._replace(key=call.final_key(values)) if call else None


@contextmanager
def keeping_for_retry(
    run: Run, call: Call, headers: Any, eta: Any, countdown: float | None
) -> Iterator[None]:
    """While a retry is published, keep this run's lock or reservation for it.

    With ``lock_on_retry="hold"`` the lock is kept for the countdown and one ttl more. A later retry
    waits for it like any run. With a deduplicating ``lock_scope``, it is reserved for
    longer. If no retry is published, all of that is undone.

    Args:
        run: The run, which has a lock.
        call: What the retry calls; it may have other arguments.
        headers: The headers that it is sent with.
        eta: When it is due; as for Celery's ``retry``.
        countdown: In how many seconds.
    """
    options = call.options
    if eta is None and countdown is None:
        countdown = run.task.default_retry_delay
    seconds = seconds_until(run.task.app, eta, countdown)
    held_for = 0.0
    if run.key.endswith(call.key):  # the retry needs the same lock; call.key has no prefix
        if options.lock_scope == "one_in_total" and not run.is_eager:
            held_for = seconds + options.lock_reservation_ttl
        elif options.lock_on_retry == "hold":
            held_for = seconds + options.lock_ttl
    with ExitStack() as stack:
        if not _is_key_derivable(call, headers):
            stack.enter_context(run.with_headers({PINNED_KEY: call.key}))
        if held_for:
            stack.enter_context(_keeping_lock(run, held_for))
        # The message names the key kept for it, so that a worker which drops it can release that.
        if (call.is_to_be_reserved or held_for) and not run.is_eager:
            stack.enter_context(_reserving(run, call, seconds))
        yield


def _is_key_derivable(call: Call, headers: Any) -> bool:
    """Whether ``call.key`` can still be derived from the message: the body may have changed it."""
    try:
        return Call.of(call.options, call.args, call.kwargs, headers).key == call.key
    except KeyDerivationError:
        return False


@contextmanager
def _keeping_lock(run: Run, seconds: float) -> Iterator[None]:
    """Keep the lock for the retry for ``seconds``. Cancel that if the block fails."""
    _keep_lock(run, seconds)
    try:
        yield
    except Retry:
        raise  # Celery raises this once the retry has been published
    except BaseException:
        _keep_lock(run, 0.0)
        raise


def _keep_lock(run: Run, seconds: float) -> None:
    """Have the store keep the lock for the retry for ``seconds`` after release; 0.0 cancels."""
    try:
        run.own_lease.hold(seconds)
    except StoreError as error:
        # Publish the retry anyway: it then waits for the lock like any run.
        logger.warning(
            "%s. Could not keep %s locked for the retry, so another task may acquire it first",
            error,
            run.key,
        )


@contextmanager
def _reserving(run: Run, call: Call, seconds: float) -> Iterator[None]:
    """Reserve a key for the retry, due in ``seconds``, and name it in the retry's headers.

    If the block fails, cancel the reservation. If the key is the lock that this run holds, as with
    ``"one_in_total"``, only set the header: :func:`_keeping_lock` keeps that lock for the retry.
    """
    options = call.options
    key = reserved_key(options, run.locks.address.key_prefix + call.key)
    is_other_key = key != run.key
    if is_other_key:
        claimant = call.claimant(run.id, run.is_result_ignored, run.may_expire)
        ttl = min(seconds + options.lock_reservation_ttl, LONGEST)
        try:
            run.locks.store.reserve(key, claimant, ttl)
        except StoreError as error:
            logger.warning(
                "%s. Could not reserve the lock for the retry, so a duplicate may be published "
                "before the retry runs",
                error,
            )
    try:
        with run.with_headers({RESERVED: key}):
            yield
    except Retry:
        raise  # Celery raises this once the retry has been published
    except BaseException:
        if is_other_key:
            run.locks.cancel(key, run.id)
        raise
