"""The worker's main process notices a killed child within a second, and frees its lock.

:class:`DeadChildrenStep` makes the pool notice in time. Celery then calls ``on_failure`` of the
run's ``SingletonRequest``, which knows the lock key and the owner token, and calls
:func:`release_lock`.
"""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from billiard import active_children
from celery import bootsteps

from ..app.events import emit, log_fields
from ..app.hooks import lock_keys
from ..app.locks import AppLocks
from ..callers.databases import reopen_dropped_connections
from ..celery_glue.internals import kept_in_pool, restart_hard_time_limit
from ..errors import Holder, StoreError
from ..messages.copies import done_mark, has_a_copy_succeeded
from ..messages.window import call_window, record_stored_success
from ..options.lock_options import is_enabled
from ..signals import lock_released
from ..text.escaping import task_id_str
from ..text.loggers import get_logger
from ..thread_safety.forks import without_forks
from .base_request import BaseRequest, options_of
from .received import running, under_way

logger = get_logger(__name__)

#: Seconds between two checks of the pool's processes.
POLL_INTERVAL = 0.5
#: Seconds between two checks of a process that the pool is killing.
DYING_POLL_INTERVAL = 0.02


class DeadChildrenStep(bootsteps.StartStopStep):
    """Has a prefork pool look for dead processes more often than Celery does.

    Celery learns that a child has ended a moment before it can reap the child. If it looks too
    early, it finds nothing, and looks again up to 5 s later.

    This step also keeps runs under control when the worker reconnects. Before 5.7, Celery clears
    their timers then, and older versions forget the runs altogether. Neither a time limit nor
    ``terminate`` would stop one that hangs, so it would hold its lock for ever.
    """

    _poll_timer: Any = None
    requires = ("celery.worker.components:Pool",)

    def include_if(self, worker: Any) -> bool:
        """Celery's hook: leave this step out where locks are switched off."""
        return is_enabled(worker.app)

    def start(self, worker: Any) -> None:
        """Celery's hook, once the pool has started."""
        # On a reconnect, Celery calls the pool's flush(), if it has one. That forgets running jobs.
        if worker.pool.flush and AppLocks.of(worker.app).runs_in_children:
            worker.pool.flush = partial(_flush_all_but_running, worker.pool.flush)

    def register_with_event_loop(self, worker: Any, hub: Any) -> None:
        """Celery's hook, called for each new connection to the broker: restart the timers."""
        if self._poll_timer:
            self._poll_timer.cancel()
        self._poll_timer = hub.call_repeatedly(POLL_INTERVAL, worker.pool.maintain_pool)
        for request in running():
            restart_hard_time_limit(request, worker.pool, hub)


def _flush_all_but_running(flush: Callable[[], None]) -> None:
    with kept_in_pool(under_way()):  # gives the pool back those that it forgets
        flush()


def release_lock(request: BaseRequest, will_run_again: bool) -> None:
    """Release the lock of a run whose child is dead. This blocks, so call it in a thread.

    ``will_run_again`` says that the run will be redelivered or retried. With ``"one_in_total"``,
    it is then reserved again.
    """
    task = request.task
    delivery = request.delivery
    locks = AppLocks.of(request.app)
    claim = request.lock_claim(locks)
    if claim is None:
        return
    key = claim.key
    mark = None
    # If this delivery of the message, or another, has stored SUCCESS, leave a success marker in
    # Redis. Then the task does not run again if the message is redelivered.
    with without_forks():  # a child that is forked during this query could inherit a locked mutex
        reopen_dropped_connections()
        has_succeeded = has_a_copy_succeeded(task, request.id, delivery)
        if has_succeeded:
            mark = done_mark(task, task_id_str(request.id), delivery, request.waiting, key)
            _record_success(request, key)
    if mark:
        mark = mark._replace(is_needed=True)  # even if no copy has asked for the lock so far
    holder = None
    store_errors = locks.refusals("a duplicate of a task that was killed may be published")
    with store_errors.logged():  # and not raised, because the release has to be tried in any case
        is_one_in_total = options_of(request).lock_scope == "one_in_total"
        if is_one_in_total and will_run_again and not has_succeeded:
            request.reserve_for_redelivery()
        # Ask before the release: the signal has the fencing token, which only the child knew.
        if lock_released.receivers:
            holder = _request_holder(request, locks, key)
    try:
        if request.release_in_store(claim, mark):
            _announce_release(request, locks, key, holder)
        elif not will_run_again:
            request.free_kept_locks()  # it died before it had its lock
    except StoreError as error:
        logger.warning(
            "%s. Could not release the lock of task %s after its pool process exited, so it "
            "will expire after its TTL unless Redis recovers",
            error,
            request.id,
            extra=log_fields(request.name, request.id, key),
        )


def _record_success(request: BaseRequest, key: str) -> None:
    """With ``lock_duplicate_window``, keep equal calls from running too."""
    # Inside a workflow, `key` may be that of an inner lock. Successes go by the task's own key.
    key = lock_keys(request.app, key, request.message).named
    headers = {**request.message.headers, **request.request_dict}
    window = call_window(request.task, key, request.args, request.kwargs, headers, request.delivery)
    if window:
        record_stored_success(request.task, task_id_str(request.id), window)


def _request_holder(request: BaseRequest, locks: AppLocks, key: str) -> Holder | None:
    """The store's record of this run as a holder. With ``lock_limit``, it is one of several."""
    if not options_of(request).terms.seats:
        return locks.store.holder(key)
    (seats,) = locks.store.seats([key])
    for seat in seats:
        if seat.holder.task_id == task_id_str(request.id):
            return seat.holder
    return None


def release_lock_when_gone(
    request: BaseRequest, will_run_again: bool, may_survive: bool = False
) -> None:
    """Release the run's lock once its child, which is being killed, is dead: see ``when_gone``."""
    if request.lock_options:
        release = partial(release_lock, request, will_run_again)
        when_gone(request, then=release, may_survive=may_survive)


def when_gone(request: BaseRequest, then: Callable[[], object], may_survive: bool) -> None:
    """Start a thread that calls ``then`` once the run's child, which is being killed, is dead.

    ``may_survive`` says that the child can catch the signal. Does nothing on a pool without
    children.
    """

    def wait() -> None:
        while not is_process_gone(request.worker_pid):
            if may_survive and request.has_reported:
                return  # the child lives on, and has ended the run itself
            time.sleep(DYING_POLL_INTERVAL)
        then()

    if AppLocks.of(request.app).runs_in_children and request.worker_pid:
        threading.Thread(target=wait, name="singleton-lock-release", daemon=True).start()


def _announce_release(
    request: BaseRequest, locks: AppLocks, key: str, holder: Holder | None
) -> None:
    """Log the release, and send ``lock_released``, because the dead child cannot do so."""
    task = request.task
    options = options_of(request)
    task_id = task_id_str(request.id)
    logger.info(
        "Released %s, because the pool process running %s[%s] exited unexpectedly",
        key,
        request.name,
        task_id,
        extra=log_fields(request.name, task_id, key),
    )
    if holder:
        # A retry may have a lock that was kept since the first attempt. Only the time of this
        # attempt counts.
        began_at = max(holder.since - locks.clock_ahead, request.time_start or 0.0)
        held = max(0.0, time.time() - began_at)
        token = holder.fencing_token
        with without_forks():
            emit(lock_released, task, options, task_id, key, fencing_token=token, held=held)


def is_process_gone(pid: int) -> bool:
    """Whether this child process has ended. The pool can still reap it afterwards."""
    if hasattr(signal, "CTRL_C_EVENT"):  # Windows, where signal 0 is Ctrl-C
        return all(child.pid != pid for child in active_children())
    if hasattr(os, "waitid"):  # on macOS, since Python 3.13
        with suppress(ChildProcessError):  # it is reaped already, or a fork server has started it
            return os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
    try:
        os.kill(pid, 0)  # for this, a dead child lives until it is reaped
    except (ProcessLookupError, PermissionError):
        return True
    return False
