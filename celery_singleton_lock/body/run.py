"""One execution of a task: its state, and how its lock is renewed and released."""

from __future__ import annotations

import logging
import os
import socket
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import cached_property
from typing import Any

from celery import states

from ..app.context import NO_LEASE, RUN, leave
from ..app.events import Origin, log_fields
from ..app.locks import AppLocks, Hold
from ..callers.results import Requeued
from ..errors import Holder, StoreError
from ..escaping import get_logger, task_id_str
from ..locking.lease import Lease
from ..locking.store_lease import StoreLease
from ..locking.stores.base import Claimant, LockRequest, Window
from ..locking.stores.calls import Success
from ..messages.delivery import DELIVERY, UNSEEN, Delivery
from ..messages.headers import (
    ALSO_RESERVED,
    HEADER,
    NEVER,
    OWN,
    RESERVED,
    Waiting,
    read_reserved_keys,
)
from ..messages.window import record_success
from ..options.lock_options import LockOptions, ignores_result
from ..options.policies import requeue_delay
from .abort import Abort
from .work import Work

logger = get_logger(__name__)


class Run:
    """One execution of a task. :mod:`.start` acquires its lock, and :meth:`end` releases it.

    The run is an attribute of Celery's request and must not refer back to it, so that both are
    garbage-collected together. That is a safety net: if a signal such as a soft time limit keeps
    Celery from calling its hooks, the renewal thread sees that the run is gone and releases the
    lock.

    Attributes:
        task: The task.
        id: The task id; empty if there is none.
        args: The positional arguments of the call.
        kwargs: The keyword arguments of the call.
        parents: Celery's ``parent_id`` and ``root_id``.
        is_eager: Whether it runs in the process of its caller.
        expires: Celery's ``expires``; ``None`` if the message does not expire.
        may_expire: Whether its message may expire. Then so may the message of its retry.
        retries: How many times it has been retried.
        headers: This package's headers of its message. A requeue or a retry sends them again.
        delivery: What the worker's main process has passed on: the lock key, the owner token, and
            what is needed to requeue the message.
        waiting: Since when it has waited, its place in line, and the run that it has joined.
        options: The lock options of the task.
        features: Those of the task's features that have ``RunHooks``.
        locks: The app's lock store and renewal thread.
        key: The lock key.
        named_key: The same, unless ``key`` is an inner lock of a workflow: see ``LockKeys``.
        is_key_pinned: Whether the key is that of an earlier attempt, whose arguments may have
            differed.
        lease: What the body sees as ``self.lease``.
        own_lease: The lease that the run has requested. Not set if its caller holds the lock.
        window: With ``lock_duplicate_window``: what to record if its body returns; else ``None``.
        retry_record: A retry has the window of its first attempt. This is the key under which its
            success is recorded for its own arguments too.
        started_at: With a window: when it got its lock, in seconds since the epoch.
        shared: Empty, or the one value to return instead of calling the body, as under "join".
        is_started: Whether ``before_start`` has been called for it.
        was_refused: Whether that has skipped, requeued or failed it, so that its body did not run.
        work: The ``Work`` of its body, if that can be stopped from outside; else ``None``.
        is_in_body: Whether its body is running now.
        is_replaced: Whether its body has called ``replace()``, which has published the replacement.
        state: STARTED, and then its final state; ``None`` if Celery does not report one.
        blocks_until: After a failed requeue, the monotonic time until which it waits in its slot.
    """

    options: LockOptions
    features: Sequence[RunHooks] = ()
    locks: AppLocks
    key = ""
    named_key = ""
    is_key_pinned = False
    lease: Lease = NO_LEASE
    own_lease: StoreLease
    window: Window | None = None
    retry_record = ""
    started_at = 0.0
    shared: tuple[Any, ...] = ()
    is_in_body = False
    is_replaced = False
    state: str | None = states.STARTED
    blocks_until = 0.0

    is_started = False
    was_refused = False
    _hold: Hold | None = None
    _abort: Abort | None = None
    _is_released = False
    _has_ended = False

    def __init__(self, task: Any) -> None:
        request = task.request
        self.task = task
        self.is_eager = bool(request.is_eager)
        self.retries = request.retries
        self.id = request.id if isinstance(request.id, str) else task_id_str(request.id)
        self.args = request.args or ()
        self.kwargs = request.kwargs or {}
        self.parents = request.parent_id, request.root_id
        self.expires = request.expires
        self.may_expire = request.expires is not None
        attributes = vars(request)
        headers = dict(request.headers) if isinstance(request.headers, Mapping) else {}
        request.headers = headers  # even if empty, or Celery would take our attribute for a header
        # Celery copies each header to an attribute, and one named "headers" hides the others.
        self.headers: dict[str, Any] = {}
        for source in (headers, attributes):
            if not OWN.isdisjoint(source):
                self.headers.update((name, source[name]) for name in OWN if name in source)
        delivery = (request.properties or {}).get(DELIVERY)
        # Trust only a tuple, which the main process has made. A value from the wire is a list.
        self.delivery = Delivery._make(delivery) if isinstance(delivery, tuple) else UNSEEN
        self.waiting = Waiting.from_headers(self.headers) if HEADER in self.headers else NEVER
        if (request.delivery_info or {}).get("redelivered"):
            self.waiting = replace(self.waiting, is_redelivered=True)
        # A step that has a lock of its own has two runs, but only one body.
        first_run = getattr(request, RUN, None)
        self.work: Work | None = getattr(first_run, "work", None)
        # As a rule None, but a process may have been forked while an error was handled.
        self._earlier_error = sys.exc_info()[1]
        setattr(request, RUN, self)

    @classmethod
    def of(cls, task: Any, request: Any = None) -> Run:
        """The run of the task's current ``request``. It is created on first use."""
        run = getattr(request or task.request, RUN, None)  # Celery makes attributes of any headers
        return run if isinstance(run, cls) else cls(task)

    def clean_request(self) -> None:
        """Remove from the request what only the lock needs, so it is that of a plain task (R13).

        Otherwise a task that passes its headers on to other calls would pass on its place in line,
        and one that logs its request would log its owner token.
        """
        request = self.task.request
        for name in self.headers:
            request.headers.pop(name, None)
            vars(request).pop(name, None)
        if self.delivery is not UNSEEN:
            request.properties.pop(DELIVERY, None)  # the main process has copied this dict

    def claimant(self, call: str = "") -> Claimant:
        """How the run identifies itself to the store. ``call`` is its call's fingerprint."""
        worker = self.task.request.hostname or socket.gethostname()
        return Claimant(self.id, worker, os.getpid(), call)

    @contextmanager
    def with_headers(self, headers: Mapping[str, Any]) -> Iterator[None]:
        """Add headers to the request in this block, so that a retry's message carries them."""
        request = self.task.request
        before = request.headers
        request.headers = {**(before or {}), **headers}  # a body may have cleared them
        try:
            yield
        finally:
            request.headers = before

    @property
    def fields(self) -> dict[str, Any]:
        """The ``extra`` fields of its log records, for structured logging."""
        return {"task_name": self.task.name, "task_id": self.id, "lock_key": self.key}

    @property
    def is_result_ignored(self) -> bool:
        """Whether the run's result is not stored, as with ``ignore_result``."""
        return ignores_result(self.task, vars(self.task.request))

    @property
    def must_not_be_skipped(self) -> bool:
        """Whether it is a retry, was redelivered, or has waited. No policy skips such a run."""
        waiting = self.waiting
        has_waited = waiting.requeues and not waiting.is_only_delayed_by_outage
        return bool(self.retries or waiting.is_redelivered or has_waited)

    @cached_property
    def delay(self) -> float:
        """Seconds until the next try, if the run is requeued now."""
        return requeue_delay(self.waiting.requeues)

    @property
    def can_requeue(self) -> bool:
        """Whether the run can be requeued now."""
        return self.delivery.can_requeue and self.blocks_until <= time.monotonic()

    # --- renewal and release ---

    def start_renewal(self) -> Hold:
        """Have a thread renew the lock, and apply ``on_lease_lost`` if the lock is lost."""
        # Local variables, because on_lost() must not keep the run alive.
        task = self.task
        task_id = self.id
        key = self.key
        token = self.own_lease.fencing_token
        abort = None
        if self.options.on_lease_lost == "abort":
            abort = Abort.for_current_thread(getattr(task.run, "__code__", None))
            self._abort = abort

        def on_lost() -> None:
            if abort:
                abort.fire()
            logger.warning(
                "Task %s[%s] lost its lease on %s (fencing token %d) before it finished, so "
                "another task may have acquired the lock",
                task.name,
                task_id,
                key,
                token,
                extra=log_fields(task.name, task_id, key),
            )

        origin = Origin(task, self.options, task_id, at="start")
        hold = Hold(self.locks, self.own_lease, self, origin, on_lost)
        self._hold = hold
        self.locks.start_renewing(hold)
        return hold

    def is_outcome_reported(self) -> bool:
        """In ``task_postrun``: whether Celery has stored the outcome, and published what follows.

        The state there is SUCCESS even if a cold shutdown or an error has cut that short.
        """
        return sys.exc_info()[1] is self._earlier_error

    def end(self, state: str | None, retval: Any, is_reported: bool = True) -> None:
        """Release the run's lock. It is safe to call this twice, or for a run without a lock.

        Args:
            state: Its final state; ``None`` if Celery does not report one.
            retval: What the body has returned or raised.
            is_reported: If not, a copy of its message has to run, or nobody would get a result.
        """
        if self._has_ended and RESERVED not in self.headers:
            return  # the second call: after_return came first, and this is task_postrun
        self.state = state
        has_reported_success = state == states.SUCCESS and is_reported
        has_succeeded = has_reported_success or self.is_replaced
        try:
            self.release(has_succeeded)
        except BaseException:
            # A time limit has interrupted the release. Try again, or the lock would stay held.
            self.release(has_succeeded)
            raise
        finally:
            leave(self)
        self._has_ended = True
        if RESERVED in self.headers:  # the run has never started
            will_run_again = isinstance(retval, Requeued) or getattr(retval, "requeue", False)
            # Without a state, leave the reservation to the main process, which knows the outcome.
            if not (will_run_again or state in (None, states.RETRY)):
                self.cancel_reservation()

    def pop_reserved_keys(self) -> list[str]:
        """Remove the keys that were reserved for this run from its headers, and return them."""
        keys = read_reserved_keys(self.headers)
        del self.headers[RESERVED]
        self.headers.pop(ALSO_RESERVED, None)
        return keys

    def cancel_reservation(self) -> None:
        """Cancel the reservation that ``delay()`` made for this run, because it will not start."""
        for reserved in self.pop_reserved_keys():
            # An earlier copy of the message may have run: do not cut its minimum hold short.
            min_hold = float(self.task.lock_min_hold_from_start or 0)
            AppLocks.of(self.task.app).cancel(reserved, self.id, min_hold)

    def _note_success(self, window: Window) -> None:
        """Have the release record the success, or do so now if the run has no lock for that."""
        task_id, worker, pid, _ = self.claimant()
        lease = self.lease
        holder = Holder(task_id, worker, pid, self.started_at, lease.fencing_token)
        retry_key = "" if self.retry_record == window.key else self.retry_record
        success = Success(window, holder, retry_key)
        is_beside_record = self.key == self.named_key  # an inner lock may be on another server
        if isinstance(lease, StoreLease) and not lease.is_over and is_beside_record:
            lease.success = success
        else:
            record_success(self.task, success)

    def release(self, has_succeeded: bool) -> None:
        """Release the run's own lease, once. If the store is down, a thread keeps trying."""
        lease = self.lease
        is_forked = isinstance(lease, StoreLease) and lease.pid != os.getpid()
        if self._is_released or is_forked:
            return  # a process that the body has forked must not release its parent's lock
        if self._abort:
            self._abort.disarm()
        if self.window and has_succeeded:
            self._note_success(self.window)
        if not isinstance(lease, StoreLease):
            return
        try:
            if self._hold:
                self._hold.end(has_succeeded)
            else:
                self.locks.release_lease(lease, has_succeeded)
        except StoreError as error:
            # Without a fencing token the run never got the lock, and the outage is logged already.
            level = logging.WARNING if lease.fencing_token else logging.DEBUG
            logger.log(
                level,
                "%s. Could not release %s, so it will expire after its TTL unless Redis recovers",
                error,
                lease.key,
                extra=self.fields,
            )
        self._is_released = True


class RunHooks:
    """How a feature takes part in :mod:`.start`. A task with the default options needs none.

    ``before_acquire`` and ``after_acquire`` may requeue the run, or call ``fail_downstream`` and
    raise (R6). If they set ``run.shared``, the run returns that value, and later hooks and the body
    are not called. No hook is called for a nested run, whose caller already holds the lock.
    """

    def before_acquire(self, run: Run) -> None:
        """Called when the run has its lock key, before it tries to acquire the lock."""

    def lock_request(self, run: Run, request: LockRequest) -> LockRequest:
        """Return what to send to the store: ``request``, or a changed copy."""
        return request

    def after_acquire(self, run: Run) -> None:
        """Called when the run holds its lock. The lock is released even if this raises."""

    def before_replace(self, run: Run, signature: Any) -> None:
        """Called when the body calls ``replace()``, before the replacement is published."""
