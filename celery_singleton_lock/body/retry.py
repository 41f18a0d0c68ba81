"""Keeps the lock or the reservation of a run for its retry, if the options ask for that."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from ..errors import KeyDerivationError, StoreError
from ..escaping import get_logger
from ..locking.keys import key_digest
from ..locking.store_lease import StoreLease
from ..locking.stores.base import bare_digest
from ..messages.headers import FIRST_DIGEST, HEADER, PINNED_KEY, RESERVED, TERMINATED
from ..messages.timing import seconds_until
from ..options.lock_options import LONGEST
from ..publishing.calls import Call, make_call
from ..publishing.in_tests import reserves_in_test
from ..publishing.reservations import cancel_keys, reservation_headers
from ..publishing.unsent import if_failed, if_held_back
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
    if args is None:
        args = task.request.args
    if kwargs is None:
        kwargs = task.request.kwargs
    call = make_call(task, args, kwargs)
    return call._replace(key=call.final_key(values)) if call else None


@contextmanager
def passing_headers_to_retry(run: Run, call: Call | None) -> Iterator[None]:
    """While a retry is published, give it the headers that it inherits, and the run's window.

    After ``retry(throw=False)`` the body returns. If that counted as the success of its call, the
    retry would be skipped.
    """
    headers = {
        name: run.headers[name] for name in run.headers.keys() - {HEADER, FIRST_DIGEST, TERMINATED}
    }
    window = run.window
    has_same_lock = call is None or run.named_key.endswith(call.key) or call.is_key_pinned
    if window and has_same_lock:
        headers[FIRST_DIGEST] = key_digest(window.key)

    def take_back() -> None:
        run.window = window

    run.window = None
    with run.with_headers(headers), if_failed(take_back):
        yield


@contextmanager
def keeping_for_retry(
    run: Run, call: Call, headers: Any, eta: Any, countdown: float | None
) -> Iterator[None]:
    """While a retry is published, keep this run's lock or reservation for it.

    With ``lock_on_retry="hold"`` the lock is kept for the countdown and one ttl more. A later retry
    waits for it like any run. With ``"one_in_total"``, it is reserved for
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
        if options.reserves_lock_for_retry and not run.is_eager:
            held_for = seconds + options.lock_reservation_ttl
        elif options.lock_on_retry == "hold":
            held_for = seconds + options.lock_ttl
    with ExitStack() as stack:
        if not _is_key_derivable(call, headers):
            stack.enter_context(run.with_headers({PINNED_KEY: call.key}))
        if held_for:
            _keep_lock(run, held_for)
            stack.enter_context(if_failed(partial(_keep_lock, run, 0.0)))
        # The message names the key kept for it, so that a worker which drops it can release that.
        can_reserve = not run.is_eager or reserves_in_test(run.task.app, options)
        # Under "one_queued_one_running", a retry covers no new call. That would inherit its delay,
        # and have fewer attempts left.
        covers_calls = call.is_to_be_reserved and options.lock_scope == "one_in_total"
        if covers_calls and can_reserve:
            keys = _reserve(run, call, seconds)
            undo = partial(_undo_reservation, run, keys)
            stack.enter_context(run.with_headers(reservation_headers(keys)))
            stack.enter_context(if_failed(undo))
            stack.enter_context(if_held_back(run.task, run.id, undo))
        elif held_for and not run.is_eager:
            stack.enter_context(run.with_headers({RESERVED: run.key}))
        yield


def _is_key_derivable(call: Call, headers: Any) -> bool:
    """Whether ``call.key`` can still be derived from the message: the body may have changed it."""
    try:
        return Call.of(call.options, call.args, call.kwargs, headers).key == call.key
    except KeyDerivationError:
        return False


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


def _reserve(run: Run, call: Call, seconds: float) -> list[str]:
    """Reserve a key for the retry, due in ``seconds``. Returns the keys that may be kept for it."""
    options = call.options
    key = run.locks.address.key_prefix + call.key
    claimant = call.claimant(run.id, run.is_result_ignored, run.may_expire)
    queued = call.queued(key, claimant)
    # A lock that the run keeps names the call of this attempt, so a retry with other arguments
    # needs its own key too.
    keeps_lock = options.reserves_lock_for_retry and key == run.key and run.own_lease.is_held
    digest = bare_digest(claimant.call)
    is_same = digest != "" and digest == bare_digest(run.own_lease.request.claimant.call)
    lock_covers_retry = is_same or queued.yields_to_any
    if keeps_lock and lock_covers_retry:
        return [key]
    kept = [key] if keeps_lock else []
    possible_keys = queued.possible_keys(key)
    if not possible_keys:
        return kept
    if key == run.key and run.own_lease.is_held:
        queued.unfit_holder = run.id  # or the store would refuse the retry for this attempt
    ttl = min(seconds + options.lock_reservation_ttl, LONGEST)
    try:
        answer = run.locks.store.reserve(key, claimant, ttl, queued)
        while not answer.is_reserved and queued.rule_out(answer):  # a retry is never a duplicate
            answer = run.locks.store.reserve(key, claimant, ttl, queued)
    except StoreError as error:
        logger.warning(
            "%s. Could not reserve the lock for the retry, so a duplicate may be published "
            "before the retry runs",
            error,
        )
        return list(dict.fromkeys(kept + possible_keys))
    if not (answer.is_reserved and answer.key):
        return kept or possible_keys[:1]
    return [answer.key, *kept]


def _undo_reservation(run: Run, keys: list[str]) -> None:
    cancel_keys(run.locks, keys, run.id)
    if run.key in keys:
        _keep_lock(run, 0.0)
