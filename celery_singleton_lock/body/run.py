"""One execution of a task, in the process that runs its body: its state, renewal and release."""

from __future__ import annotations

import logging
import os
import socket
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import cached_property
from typing import Any

from celery import states

from ..app.context import NO_LEASE, RUN, leave
from ..app.events import log_fields
from ..app.locks import AppLocks, Hold
from ..callers.results import Requeued
from ..errors import StoreError
from ..escaping import get_logger, task_id_str
from ..locking.lease import Lease
from ..locking.store_lease import StoreLease
from ..locking.stores.base import (
    Claimant,
)
from ..messages.delivery import DELIVERY, UNSEEN, Delivery
from ..messages.headers import (
    HEADER,
    NEVER,
    OWN,
    RESERVED,
    Waiting,
    read_reserved_key,
)
from ..options.lock_options import LockOptions, ignores_result
from ..options.policies import requeue_delay
from .abort import Abort

logger = get_logger(__name__)


class Run:
    """One execution of a task: what Celery and the message say of it, and what it has of its lock.

    :mod:`.start` takes its lock. The run is an attribute of Celery's request, and must not refer to
    it, so that both are gone at the same time. A signal such as a soft time limit can stop Celery
    from calling the hooks that end a run. Then the renewal thread finds the run gone, and releases
    its lock.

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
        is_key_pinned: Whether the message carries the key of an earlier attempt, which may have had
            other arguments.
        lease: What the body sees as ``self.lease``.
        own_lease: The lease that the run has asked for. There is none if its caller has the lock.
        shared: Empty, or one value that a feature has the run return without calling its body.
        is_started: Whether the run has gone to take its lock.
        is_in_body: Whether its body runs now.
        state: STARTED until it ends, then how it has ended; ``None`` if Celery does not say.
        blocks_until: Until when the run waits in its slot, by the monotonic clock, because no queue
            takes it.
    """

    options: LockOptions
    locks: AppLocks
    key = ""
    is_key_pinned = False
    lease: Lease = NO_LEASE
    own_lease: StoreLease
    shared: tuple[Any, ...] = ()
    is_in_body = False
    state: str | None = states.STARTED
    blocks_until = 0.0

    is_started = False
    _hold: Hold | None = None
    _abort: Abort | None = None
    _is_released = False
    _has_left = False

    def __init__(self, task: Any) -> None:
        request = task.request
        self.task, self.is_eager, self.retries = task, bool(request.is_eager), request.retries
        self.id = request.id if isinstance(request.id, str) else task_id_str(request.id)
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

    def claimant(self, call: str = "") -> Claimant:
        """How the run identifies itself to the store. ``call`` is its call's fingerprint."""
        worker = self.task.request.hostname or socket.gethostname()
        return Claimant(self.id, worker, os.getpid(), call)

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
    def must_not_be_skipped(self) -> bool:
        """Whether it is a retry, or was redelivered or requeued. No policy skips such a run."""
        return bool(self.retries or self.waiting.is_redelivered or self.waiting.requeues)

    @cached_property
    def delay(self) -> float:
        """Seconds until the next try, if the run is requeued now."""
        return requeue_delay(self.waiting.requeues)

    @property
    def can_requeue(self) -> bool:
        """Whether the run can be requeued now."""
        return self.delivery.can_requeue and self.blocks_until <= time.monotonic()

    # --- from the grant to the release ---

    def start_renewal(self) -> Hold:
        """Renew the lease while the body runs. On a loss, warn, and abort if the task says so."""
        task, task_id, key = self.task, self.id, self.key  # on_lost() must not keep the run alive
        token, abort = self.own_lease.fencing_token, None
        if self.options.on_lease_lost == "abort":
            abort = self._abort = Abort.for_current_thread(getattr(task.run, "__code__", None))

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

        signal_args = task, self.options, task_id
        hold = self._hold = Hold(self.locks, self.own_lease, self, signal_args, "start", on_lost)
        self.locks.start_renewing(hold)
        return hold

    def end(self, state: str | None, retval: Any) -> None:
        """Release what the run has. Does nothing the second time, or without a lock.

        Args:
            state: How it has ended; ``None`` if Celery does not say.
            retval: What the body has returned or raised.
        """
        if self._has_left and RESERVED not in self.headers:
            return  # after_return has ended the run, and this is task_postrun
        self.state = state
        has_succeeded = state == states.SUCCESS  # then no copy of the message may run
        try:
            self.release(has_succeeded)
        except BaseException:
            # A time limit has interrupted the release. Try again, or the lock would stay held.
            self.release(has_succeeded)
            raise
        finally:
            leave(self)
        self._has_left = True
        if RESERVED in self.headers:  # the run has never started
            will_return = isinstance(retval, Requeued) or getattr(retval, "requeue", False)
            # If Celery does not say how it has ended, the worker's main process knows.
            if not (will_return or state in (None, states.RETRY)):
                self.cancel_reservation()

    def cancel_reservation(self) -> None:
        """Free what was reserved for the run when it was published, because it will not start."""
        reserved = read_reserved_key(self.headers)
        del self.headers[RESERVED]
        if reserved:
            # An earlier copy of the message may have run: do not cut its minimum hold short.
            min_hold = float(self.task.lock_min_hold_from_start or 0)
            AppLocks.of(self.task.app).cancel(reserved, self.id, min_hold)

    def release(self, has_succeeded: bool) -> None:
        """Release the run's own lease, once. If the store is down, log it: the lock expires."""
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
            logger.log(
                level,
                "%s. Could not release %s, so it will expire after its TTL",
                *log_args,
                extra=self.fields,
            )
        self._is_released = True
