"""One execution of a task, in the process that runs its body: from its lock to the release."""

from __future__ import annotations

import logging
import os
import socket
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import cached_property, partial
from typing import Any, TypeVar

from celery import states

from ..app.context import NO_LEASE, RUN, enter, leave
from ..app.events import about
from ..app.locks import AppLocks, Hold
from ..app.orphans import KeptLock, release_if_orphaned
from ..callers.results import Requeued, end_succeeded_copy
from ..errors import StoreError
from ..escaping import known_as, logger_of
from ..locking.keys import queued_key
from ..locking.lease import Lease, NestedLease
from ..locking.store_lease import StoreLease, new_owner_token
from ..locking.stores.base import (
    CONTINUED,
    Acquisition,
    Attempt,
    Claimant,
    Generation,
    LockRequest,
    Place,
    Reserved,
)
from ..messages.copies import has_a_copy_succeeded, mark_for
from ..messages.delayed import delayed_call
from ..messages.delivery import DELIVERY, UNSEEN, Delivery
from ..messages.headers import (
    GENERATION,
    HEADER,
    NEVER,
    OWN,
    PINNED_KEY,
    RESERVED,
    Waiting,
    generation_in,
    pinned_key_in,
    reserved_in,
)
from ..options.lock_options import LockOptions, ignores_result
from ..options.policies import requeue_delay
from .abort import Abort
from .conflict import ConflictHandler
from .joining import await_outcome, end_as, outcome_in_hand
from .paused import successor_of
from .poison import fail_if_deadly
from .requeue import ask_again, with_eager_advice

logger = logger_of(__name__)

Answer = TypeVar("Answer")


class Run:
    """One execution of a task: what Celery and the message say of it, and what it has of its lock.

    No other module of this folder reads Celery's request. The run is an attribute of that request,
    and must not refer to it, so that both are gone at the same time. A signal such as a soft time
    limit can keep Celery from calling the hooks that end a run. Then the renewal thread finds the
    run gone, and releases its lock.

    Attributes:
        task: The task.
        id: The task id; empty if there is none.
        args: The positional arguments of the call.
        kwargs: The keyword arguments of the call.
        parents: The task ids of the run that has published this one, and of the first of its tree.
        is_eager: Whether it runs in the process of its caller.
        expires: When its message expires, as Celery has it; ``None`` if it does not.
        may_expire: Whether its message may expire, and so may the message of its retry.
        retries: How many of its retries it has used.
        headers: The headers of its message, as its next message will have them too.
        delivery: How its message was delivered.
        waiting: Its wait for the lock: since when, its place in line, the run that it has joined.
        options: The lock options of the task.
        locks: The locks of the app.
        key: The lock key.
        lease: What the body sees as ``self.lease``.
        own_lease: The lease that the run has asked for. There is none if its caller has the lock.
        shared: The value of the run that this one has joined. It is returned in place of the
            body's.
        is_started: Whether the run has gone to take its lock.
        is_in_body: Whether its body runs now.
        stays_until: Until when the run waits in its slot, by the monotonic clock, because no queue
            takes it.
    """

    options: LockOptions
    locks: AppLocks
    key = ""
    lease: Lease = NO_LEASE
    own_lease: StoreLease
    shared: tuple[Any, ...] = ()
    is_in_body = False
    stays_until = 0.0

    is_started = False
    _hold: Hold | None = None
    _abort: Abort | None = None
    _is_released = False
    _has_left = False
    #: Whether the message carries the lock key of an earlier attempt, with other arguments.
    _is_key_pinned = False
    #: Seconds that the run has waited for its lock.
    _waited = 0.0

    def __init__(self, task: Any) -> None:
        request = task.request
        self.task, self.is_eager, self.retries = task, bool(request.is_eager), request.retries
        self.id = request.id if isinstance(request.id, str) else known_as(request.id)
        self.args, self.kwargs = request.args or (), request.kwargs or {}
        self.parents = request.parent_id, request.root_id
        self.expires, self.may_expire = request.expires, request.expires is not None
        # Celery makes an attribute of each header. A header that is named "headers" hides all
        # others. And if there are no headers, Celery takes our attribute for one, so set them.
        sent, attributes = request.headers, vars(request)
        self.headers: dict[str, Any] = dict(sent) if sent and isinstance(sent, Mapping) else {}
        for name in OWN:
            if name in attributes:
                self.headers[name] = attributes[name]
        request.headers = self.headers
        delivery = (request.properties or {}).get(DELIVERY)
        # Trust only a tuple, which the main process has made. A value from the wire is a list.
        self.delivery = Delivery._make(delivery) if isinstance(delivery, tuple) else UNSEEN
        self.waiting = Waiting.from_headers(self.headers) if HEADER in self.headers else NEVER
        if (request.delivery_info or {}).get("redelivered"):
            self.waiting = replace(self.waiting, is_redelivered=True)
        setattr(request, RUN, self)

    @classmethod
    def of(cls, task: Any, request: Any = None) -> Run:
        """The run of the task's current ``request``; made by the first hook that asks."""
        run = getattr(request or task.request, RUN, None)  # Celery makes attributes of any headers
        return run if isinstance(run, cls) else cls(task)

    # --- the way to the lock ---

    def start(self, options: LockOptions, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        """Take the lock, or end the run here.

        Returns if the body may run, or if ``shared`` is set: then its call returns that value.

        Raises:
            Ignore: The run was skipped, and its callers get REVOKED; or it was requeued;
                or its first copy has succeeded already.
            LockHeldError: The run fails, because its policy says so.
            DeliveryLimitError: The run fails, because its worker dies each time.
            Exception: The error of the run that this one has joined.
        """
        self.options, self.locks, self.is_started = options, self._find_locks(), True
        if self.waiting.joined and not options.may_join:
            # The task has another policy by now, and no way to return what the run shares.
            self.waiting = replace(self.waiting, joined="")
        is_copy = self.waiting.is_redelivered
        if is_copy:
            self._end_if_a_copy_has_succeeded()
        self.key = self._find_key(args, kwargs)
        enclosing = self.locks.enclosing_lease(self.key, options.lock_limit)
        if enclosing:  # the code that has called this run has its lock already
            self.lease = NestedLease(enclosing)
            enter(self)
            return
        if self.waiting.joined and (outcome := await_outcome(self)):
            end_as(self, outcome)  # it needs no lock, and its body is not called
            return
        # Before the store is asked: whatever ends this run from here on, end() finds the lease.
        self.lease = self.own_lease = self._new_lease(args, kwargs)
        enter(self)
        self._take()
        hold = self._start_renewal()
        if is_copy:
            self._end_if_a_copy_has_succeeded()  # the last holder has stored its result by now
            fail_if_deadly(self)
        if self.waiting.joined and (outcome := outcome_in_hand(self)):
            end_as(self, outcome)  # it keeps the lock until its end: others may have joined it
            return
        hold.begin(self._waited, self.waiting.requeues)

    def _find_locks(self) -> AppLocks:
        try:
            return AppLocks.of(self.task.app)
        except StoreError as error:  # the store's address comes from the broker, which is away
            if not self.is_eager:
                raise
            raise with_eager_advice(error) from error

    def _find_key(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
        """The lock key. As a rule, the worker's main process has derived it from the message.

        Otherwise use the key that a retry carries in a header, or derive one, and pass it to the
        main process. That header is removed in any case.
        """
        delivery, options, prefix = self.delivery, self.options, self.locks.address.key_prefix
        pinned = (
            pinned_key_in(self.headers, options.lock_name) if PINNED_KEY in self.headers else None
        )
        self.headers.pop(PINNED_KEY, None)  # a retry may have other arguments
        self._is_key_pinned = bool(pinned)
        # Prefer the main process's key, even if a base class has changed the arguments since. That
        # process frees the lock of a killed child, so both must use the same key.
        if delivery.key:
            return delivery.key
        key = prefix + pinned if pinned else options.key(prefix, args, kwargs)
        if delivery.owner_token:
            self.locks.child_keys.write(delivery.owner_token, key)
        return key

    def _new_lease(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> StoreLease:
        """Build the run's lease, with its request to the store. This does not acquire the lock."""
        task, options, request = self.task, self.options, self.task.request
        call = options.call_fingerprint(
            ""
            if self._is_key_pinned
            else self.key,  # a kept key is not derived from these arguments
            args,
            kwargs,
            is_ignored=ignores_result(task, vars(request)),
            may_expire=self.may_expire,
        )
        claimant = Claimant(self.id, request.hostname or socket.gethostname(), os.getpid(), call)
        owner_token = self.delivery.owner_token
        if not owner_token:  # an eager run. A worker has checked the store when it started
            self.locks.check_limit(options)
            owner_token = new_owner_token(options.lock_limit)
        if options.may_redeliver_locally:
            message = self._message_id(request) or owner_token
            claimant = Attempt.of(claimant, message, options.lock_min_hold_from_start)
        key, reserved, generation, mark = self.key, None, None, None
        if RESERVED in self.headers and reserved_in(self.headers) == queued_key(key):
            reserved = Reserved(queued_key(key), options.lock_reservation_ttl)
        if options.is_for_the_newest:
            generation = Generation(task.name, generation_in(self.headers), self.may_expire)
        if self.delivery.message_id:
            # After a success, this mark keeps other copies of the message from running.
            mark = mark_for(task, self.id, self.delivery, self.waiting, key)
        ttl = options.lock_ttl
        asked = LockRequest(key, owner_token, ttl, claimant, None, reserved, generation, mark)
        return StoreLease(self.locks.store, asked, options.lock_min_hold_from_start)

    def _message_id(self, request: Any) -> str:
        """What tells this call from others with its task id; empty for a new call without an id."""
        message_id = self.delivery.message_id
        is_continued = self.retries or request.get("replaced_task_nesting")
        if is_continued or (self.waiting.is_redelivered and not message_id):
            return CONTINUED
        return message_id and self.delivery.message_digest(self.id)

    def _take(self) -> None:
        """Acquire the lock and drop the headers of the wait, or raise as the policy decides."""
        if self.options.on_conflict == "debounce":
            self._end_if_a_newer_call_comes()
        elif RESERVED in self.headers and (successor := successor_of(self)):
            ConflictHandler(self).end_as_duplicate_of(successor)
        answer = self.acquire(self._place())
        if not answer.is_acquired:
            ConflictHandler(self).meet(answer)
        waiting = self.waiting
        self._waited = 0.0 if waiting.since is None else waiting.seconds()
        if waiting.logged:  # the start of the wait was logged, so log its end
            log_args = self.task.name, self.id, self._waited, self.key
            fields = {**self.fields, "waited": self._waited}
            logger.info("Task %s[%s] has its lock after %.1f s: %s", *log_args, extra=fields)
        self.headers.pop(HEADER, None)  # this wait is over: a later retry begins its own
        if RESERVED in self.headers:
            reserved = reserved_in(self.headers)
            del self.headers[RESERVED]
            if reserved and reserved not in (self.key, queued_key(self.key)):
                # It was reserved in a pause, or by a version of the app that derives another key.
                self.locks.cancel(reserved, self.id)

    def _end_if_a_newer_call_comes(self) -> None:
        """Skip a delayed call if a worker has a newer one that is due soon."""
        claimant = self.own_lease.request.claimant
        call = delayed_call(self.task, self.key, claimant, self.delivery.headers)
        newer = self.ask(partial(self.locks.store.newer_delayed, call)) if call else None
        if newer:
            ConflictHandler(self).meet(Acquisition(False, newer, is_superseded=True))

    def _place(self) -> Place | None:
        """The place in line to ask for in case the lock is held; ``None`` to stay out of line.

        An ``on_conflict`` callable has not been asked yet at this point.
        """
        policy, waiting = self.options.on_conflict, self.waiting
        if self.options.is_for_the_newest:
            return None  # the lock is kept for the newest run, and no other has to come again
        if policy == "join" or waiting.joined:
            wants_place = waiting.place > 0  # it must not lose the place that it has
        else:
            # A retried, redelivered or requeued run is not skipped (R5), so it waits in line too.
            wants_place = policy == "wait" or (self.was_let_in and not self.is_eager)
        if not wants_place:
            return None
        # None: it waits in its slot. 0.0: in the main process. Else: seconds in its queue.
        due_in, can_be_parked = None, self.delivery.can_be_parked
        if self.can_requeue:
            due_in = 0.0 if can_be_parked else self.delay
        # The store numbers a run that will poll. With a number of its own it would not look new,
        # and each run that was ever served would count as one that has passed it.
        number = waiting.place or (self.delivery.number if can_be_parked else 0)
        return Place(number, waiting.served, due_in)

    def _start_renewal(self) -> Hold:
        """Renew the lease while the body runs. On a loss, warn, and abort if the task says so."""
        task, task_id, key = self.task, self.id, self.key  # on_lost() must not keep the run alive
        token, abort = self.own_lease.fencing_token, None
        if self.options.on_lease_lost == "abort":
            abort = self._abort = Abort.for_current_thread(getattr(task.run, "__code__", None))

        def on_lost() -> None:
            if abort:
                abort.fire()
            logger.warning(
                "Task %s[%s] lost its lease on %s (fencing token %d) before its end: "
                "another run may have started",
                task.name,
                task_id,
                key,
                token,
                extra=about(task.name, task_id, key),
            )

        signal_args = task, self.options, task_id
        hold = self._hold = Hold(self.locks, self.own_lease, self, signal_args, "start", on_lost)
        self.locks.start_renewing(hold)
        return hold

    def _end_if_a_copy_has_succeeded(self) -> None:
        """Raise ``Ignore`` if the result backend shows that a copy of this message has succeeded.

        That copy may have died before it could record its success in the lock store.
        """
        delivery = self.delivery
        if not has_a_copy_succeeded(self.task, self.id, delivery):
            return
        if self._hold:
            self._release(has_succeeded=False)
        elif delivery.key and self.waiting.place:  # the lock may have been handed to it
            with suppress(StoreError):
                self.locks.store.decline(delivery.key, delivery.owner_token)
        end_succeeded_copy(self.task)

    # --- what it asks, and what others ask of it ---

    def acquire(self, place: Place | None = None, seconds: float | None = None) -> Acquisition:
        """Ask for the lock, and stand in line at ``place`` if it is refused.

        With ``seconds``, first wait in line for up to that long; ``place`` is not used then.

        Raises:
            Ignore: A copy of the message has succeeded.
        """
        lease = self.own_lease
        ask = partial(lease.acquire, place) if seconds is None else partial(lease.wait, seconds)
        answer = self.ask(ask)
        if answer.is_done:
            end_succeeded_copy(self.task)
        if answer.generation:  # under "rerun": requeues and retries must not count as newer calls
            self.headers[GENERATION] = answer.generation
        if answer.kept_since:  # after a restart of Redis, it may be kept for a run that has ended
            kept = KeptLock(self.key, answer.holder, answer.kept_since, answer.is_stored)
            if self.ask(partial(release_if_orphaned, self.locks, self.task, self.options, kept)):
                return self.acquire(place, seconds)
        return self._with_pause_first(answer) if answer.pause else answer

    def _with_pause_first(self, answer: Acquisition) -> Acquisition:
        """A refusal of a lock that is both held and paused, as if it was only paused.

        So a call waits although the last run has not ended yet. The holder still counts for a run
        that has its task id or waits for its outcome.
        """
        holder_id = answer.holder.task_id
        is_own = holder_id == self.id and (answer.is_holder_queued or not answer.is_kept)
        is_concerned = holder_id and (is_own or holder_id == self.waiting.joined)
        if not answer.pause or answer.is_superseded or is_concerned:
            return answer
        return answer._replace(
            holder=answer.pause,
            is_paused=True,
            is_kept=False,
            is_holder_queued=False,
            is_same_call=False,
        )

    def ask(self, question: Callable[[], Answer]) -> Answer:
        """Return the result of the store call ``question``. If it fails, requeue the run (R7).

        An eager run has no queue, and asks once.

        Raises:
            StoreError: The run is eager, and the store did not answer.
            Requeued: The store did not answer; the run is in its queue again.
            Reject, StoreError: Neither the store nor the broker answers, and the worker stops.
        """
        outages, asked_at = self.locks.outages, time.time()
        if outages.remembered and self.is_eager:
            outages.raise_remembered()
        failure = None
        try:
            answer = question()
        except StoreError as error:
            failure = error
        if failure:  # outside the except block, or the error that ends the run would chain it
            answer = ask_again(self, question, failure, asked_at)
        if outages.unanswered:
            outages.record_success(self.key)
        if self.waiting.away_since is not None:
            self.waiting = self.waiting.after_outage()
        return answer

    @contextmanager
    def with_header(self, header: str, value: str) -> Iterator[None]:
        """Add a header to the request in this block, so that a retry's message carries it."""
        request = self.task.request
        before = request.headers
        request.headers = {**(before or {}), header: value}  # a body may have cleared them
        try:
            yield
        finally:
            request.headers = before

    @property
    def fields(self) -> dict[str, Any]:
        """What a log record says of the run, for structured logging."""
        return {"task_name": self.task.name, "task_id": self.id, "lock_key": self.key}

    @property
    def is_ignored(self) -> bool:
        """Whether the run's result is not stored, as with ``ignore_result``."""
        return ignores_result(self.task, vars(self.task.request))

    @property
    def was_let_in(self) -> bool:
        """Whether it is a retry, or was redelivered or requeued. No policy skips such a run."""
        return bool(self.retries or self.waiting.is_redelivered or self.waiting.requeues)

    @cached_property
    def delay(self) -> float:
        """Seconds until the next try, if the run goes back to its queue now."""
        return requeue_delay(self.waiting.requeues)

    @property
    def can_requeue(self) -> bool:
        """Whether the run can go back to its queue now."""
        return self.delivery.can_requeue and self.stays_until <= time.monotonic()

    # --- the end ---

    def end(self, state: str | None, retval: Any) -> None:
        """Release what the run has. Does nothing the second time, or without a lock.

        Args:
            state: How it has ended; ``None`` if Celery does not say.
            retval: What the body has returned or raised.
        """
        if self._has_left and RESERVED not in self.headers:
            return  # after_return has ended the run, and this is task_postrun
        has_succeeded = state == states.SUCCESS  # then no copy of the message may run
        try:
            self._release(has_succeeded)
        except BaseException:
            # A time limit has interrupted the release. Try again, or the lock would stay held.
            self._release(has_succeeded)
            raise
        finally:
            leave(self)
        self._has_left = True
        if RESERVED in self.headers:  # the run has never started
            comes_again = isinstance(retval, Requeued) or getattr(retval, "requeue", False)
            # If Celery does not say how it has ended, the worker's main process knows.
            if not (comes_again or state in (None, states.RETRY)):
                self.cancel_reservation()

    def cancel_reservation(self) -> None:
        """Free what was reserved for the run when it was published, because it will not start."""
        reserved = reserved_in(self.headers)
        del self.headers[RESERVED]
        if reserved:
            # An earlier copy of the message may have run: do not cut its minimum hold short.
            min_hold = float(self.task.lock_min_hold_from_start or 0)
            AppLocks.of(self.task.app).cancel(reserved, self.id, min_hold)

    def _release(self, has_succeeded: bool) -> None:
        """Release the run's own lease, once. If the store is away, log it: the lock expires."""
        lease = self.lease
        if self._is_released or not isinstance(lease, StoreLease) or lease.pid != os.getpid():
            return  # a process that the body has forked must not release its parent's lock
        if self._abort:
            self._abort.disarm()
        try:
            if self._hold:
                self._hold.end(has_succeeded)
            else:
                self.locks.release_lease(lease, has_succeeded)
        except StoreError as error:
            # Without a fencing token the run never got the lock, and the outage is logged already.
            level = logging.WARNING if lease.fencing_token else logging.DEBUG
            log_args = error, lease.key
            logger.log(level, "%s; the lock %s expires by itself", *log_args, extra=self.fields)
        self._is_released = True
