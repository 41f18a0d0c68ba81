"""The way of a run to its lock, from Celery's ``before_start`` to the body."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from ..app.context import enter
from ..app.hooks import local_key, outer_key
from ..app.locks import AppLocks
from ..callers.results import end_succeeded_copy
from ..errors import StoreError
from ..escaping import get_logger
from ..locking.keys import queued_key
from ..locking.lease import NestedLease
from ..locking.store_lease import StoreLease, new_owner_token
from ..locking.stores.base import CONTINUED, Attempt, LockRequest, Place, Reserved
from ..locking.stores.terms import PLAIN
from ..messages.copies import done_mark, has_a_copy_succeeded
from ..messages.headers import HEADER, PINNED_KEY, RESERVED, read_pinned_key, read_reserved_key
from ..options.lock_options import LockOptions
from .conflict import ConflictHandler
from .paused import find_successor
from .run import Run
from .store_access import acquire, with_eager_advice

logger = get_logger(__name__)


class RunHooks:
    """How a feature takes part in a run, in the process of the body.

    ``before_acquire`` and ``after_acquire`` may requeue the run, or fail it with an exception after
    ``fail_downstream`` (R6). If they set ``run.shared``, the run returns that value, and neither
    later hooks nor its body are called. No hook is called for a run whose caller has the lock.
    """

    def before_acquire(self, run: Run) -> None:
        """The run knows its lock key, and has not asked the store yet."""

    def lock_request(self, run: Run, request: LockRequest) -> LockRequest:
        """What the run asks the store for: ``request``, or a changed copy."""
        return request

    def after_acquire(self, run: Run) -> None:
        """The run has its lock, which is released however it ends."""


def start(run: Run, options: LockOptions, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
    """Take the run's lock, or end the run here.

    Returns if the body may run, or if a feature has set ``run.shared``.

    Raises:
        Ignore: The run was skipped, and its callers get REVOKED; or it was requeued; or a copy of
            its message has succeeded already.
        LockHeldError: The run fails, because its policy says so.
        Exception: A feature fails the run.
    """
    run.options, run.locks, run.is_started = options, _find_locks(run), True
    if run.waiting.joined and not options.shares_result:  # the task has another policy by now
        run.waiting = replace(run.waiting, joined="")
    if run.waiting.is_redelivered:
        _end_if_a_copy_has_succeeded(run, has_lock=False)
    _find_key(run, args, kwargs)
    enclosing = run.locks.enclosing_lease(run.key, options.lock_limit)
    if run.is_eager and not enclosing and (key := local_key(run.task.app, run.key)) != run.key:
        run.key, run.is_key_pinned, enclosing = key, True, run.locks.enclosing_lease(key)
    if enclosing:  # the code that has called this run has its lock already
        run.lease = NestedLease(enclosing)
        enter(run)
        return
    features = options.hooks(RunHooks)
    for feature in features:
        feature.before_acquire(run)
        if run.shared:
            return
    request = _lock_request(run, args, kwargs)
    for feature in features:
        request = feature.lock_request(run, request)
    # Before the store is asked: whatever ends this run from here on, Run.end() finds the lease.
    lease = StoreLease(run.locks.store, request, options.lock_min_hold_from_start)
    run.lease = run.own_lease = lease
    enter(run)
    waited = _take(run)
    hold = run.start_renewal()
    if run.waiting.is_redelivered:
        _end_if_a_copy_has_succeeded(run, has_lock=True)  # the last holder has stored its result
    for feature in features:
        feature.after_acquire(run)
        if run.shared:
            return
    hold.begin(waited, run.waiting.requeues)


def _find_locks(run: Run) -> AppLocks:
    try:
        return AppLocks.of(run.task.app)
    except StoreError as error:  # the store's address comes from the broker, which is down
        if not run.is_eager:
            raise
        raise with_eager_advice(error) from error


def _find_key(run: Run, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
    """Set the run's lock key. As a rule, the main process has derived it from the message.

    Otherwise use the key that is pinned in a header, or derive one, and pass it to the main
    process. That header is removed in any case.
    """
    delivery, options, prefix = run.delivery, run.options, run.locks.address.key_prefix
    pinned = read_pinned_key(run.headers, options.lock_name) if PINNED_KEY in run.headers else None
    run.headers.pop(PINNED_KEY, None)  # a retry may have other arguments
    run.is_key_pinned = bool(pinned)
    # Prefer the main process's key, even if a base class has changed the arguments since. That
    # process frees the lock of a killed child, so both must use the same key.
    if delivery.key:
        run.key = delivery.key
        return
    run.key = prefix + pinned if pinned else options.key(prefix, args, kwargs)
    if delivery.owner_token:
        run.key = local_key(run.task.app, run.key)
        run.locks.child_keys.write(delivery.owner_token, run.key)


def _lock_request(run: Run, args: Sequence[Any], kwargs: Mapping[str, Any]) -> LockRequest:
    """What the run asks the store for, before features have their say."""
    options, key = run.options, run.key
    derived_key = "" if run.is_key_pinned else key
    call = options.call_fingerprint(derived_key, args, kwargs, run.is_ignored, run.may_expire)
    claimant, owner_token = run.claimant(call), run.delivery.owner_token
    if not owner_token:  # an eager run. A worker has checked the store when it started
        run.locks.check_store(options)
        terms = options.message_terms(run.headers) or PLAIN
        is_inner = run.is_key_pinned and outer_key(run.task.app, key) != key
        owner_token = new_owner_token(terms.alone() if is_inner else terms)
    if options.may_be_kept:
        message = _message_id(run) or owner_token
        claimant = Attempt.of(claimant, message, options.lock_min_hold_from_start)
    reserved, mark = None, None
    if RESERVED in run.headers and read_reserved_key(run.headers) == queued_key(key):
        reserved = Reserved(queued_key(key), options.lock_reservation_ttl)
    if run.delivery.message_id:
        # After a success, this mark stops other copies of the message from running.
        mark = done_mark(run.task, run.id, run.delivery, run.waiting, key)
    return LockRequest(key, owner_token, options.lock_ttl, claimant, None, reserved, None, mark)


def _message_id(run: Run) -> str:
    """What distinguishes this call from others with its task id; empty if nothing does."""
    message_id = run.delivery.message_id
    is_continued = run.retries or run.task.request.get("replaced_task_nesting")
    if is_continued or (run.waiting.is_redelivered and not message_id):
        return CONTINUED
    return message_id and run.delivery.message_digest(run.id)


def _take(run: Run) -> float:
    """Acquire the lock, or raise as the policy decides. Returns the seconds that the run waited."""
    if RESERVED in run.headers and (successor := find_successor(run)):
        ConflictHandler(run).end_as_duplicate_of(successor)
    answer = acquire(run, _place(run))
    if not answer.is_acquired:
        ConflictHandler(run).resolve(answer)
    waited = run.waiting.seconds()
    if run.waiting.logged:  # the start of the wait was logged, so log its end
        log_args, fields = (
            (run.task.name, run.id, waited, run.key),
            {**run.fields, "waited": waited},
        )
        logger.info(
            "Task %s[%s] acquired its lock after waiting %.1f s: %s", *log_args, extra=fields
        )
    run.headers.pop(HEADER, None)  # this wait is over: a later retry begins its own
    if RESERVED in run.headers:
        reserved = read_reserved_key(run.headers)
        del run.headers[RESERVED]
        if reserved and reserved not in (run.key, queued_key(run.key)):
            # It was reserved in a pause, or by a version of the app that derives another key.
            run.locks.cancel(reserved, run.id)
    return waited


def _place(run: Run) -> Place | None:
    """The place in line to ask for in case the lock is held; ``None`` to stay out of line.

    An ``on_conflict`` callable has not been asked yet at this point.
    """
    policy, waiting = run.options.policy, run.waiting
    if policy.latest_wins:
        return None  # the lock is kept for the newest run, and no other has to come again
    if policy.shares_result or waiting.joined:
        wants_place = waiting.place > 0  # it must not lose the place that it has
    else:
        # A retried, redelivered or requeued run is not skipped (R5), so it waits in line too.
        wants_place = run.options.on_conflict == "wait" or (
            run.must_not_be_skipped and not run.is_eager
        )
    if not wants_place:
        return None
    # None: it waits in its slot. 0.0: in the main process. Else: seconds in its queue.
    due_in, can_be_parked = None, run.delivery.can_be_parked
    if run.can_requeue:
        due_in = 0.0 if can_be_parked else run.delay
    # The store numbers a run that will poll. With a number of its own it would not look new, and
    # each run that was ever served would count as one that has passed it.
    number = waiting.place or (run.delivery.number if can_be_parked else 0)
    return Place(number, waiting.served, due_in)


def _end_if_a_copy_has_succeeded(run: Run, has_lock: bool) -> None:
    """Raise ``Ignore`` if the result backend says that a copy of this message has succeeded.

    That copy may have died before it could record its success in the lock store.
    """
    delivery = run.delivery
    if not has_a_copy_succeeded(run.task, run.id, delivery):
        return
    if has_lock:
        run.release(has_succeeded=False)
    elif delivery.key and run.waiting.place:  # the lock may have been handed to it
        run.locks.decline(delivery.key, delivery.owner_token)
    end_succeeded_copy(run.task)
