"""A task that is called as a function, as by ``chunks``, takes its lock as a ``with`` block does.

Its caller needs the value, so it waits, whatever ``on_conflict`` says.
"""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

from celery import Task

from ..app.context import calling_directly, request_without_stack
from ..app.locks import AppLocks
from ..celery_glue.internals import (
    calling_request,
    is_called_as_errback,
    is_in_test_runner,
    outermost_task,
    without_autoretry,
)
from ..celery_glue.state import StateKey
from ..errors import ConfigurationError, KeyDerivationError, StoreError
from ..locking.lease import Lease
from ..locking.stores import tidied
from ..manual_lock import Lock
from ..options.lock_options import LONGEST, LockOptions, own_setting
from ..options.sharing import is_lock_of_workflow
from ..publishing.calls import arguments_as_sent, check_arguments
from .run import Run

#: The tasks of Celery that call another one for each item. ``chunks`` sends the second.
_MAPS = ("celery.map", "celery.starmap")
#: Seconds between two tries of such an item while the store is down.
RETRY_EVERY = 1.0

#: Of a task: whether an event loop was running, for the calls that have returned a coroutine.
_GAVE_COROUTINE = StateKey[set[bool]](set)


def call_directly(
    task: Any, call: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> Any:
    """Return what ``call``, the task's own ``__call__``, returns under the lock of that call.

    Raises:
        ConfigurationError: The task has an idempotency key.
        LockHeldError: The lock was not free in time.
        StoreError: The store did not answer.
    """
    lock = _lock_of_call(task, args, kwargs)
    if lock is None:
        with calling_directly(task):
            return call(task, *args, **kwargs)
    is_in_loop = asyncio._get_running_loop() is not None
    if _is_async(task, call) or is_in_loop in _GAVE_COROUTINE.get(task):
        return _await_locked(task, lock, lambda: call(task, *args, **kwargs))
    with ExitStack() as stack, calling_directly(task, _enter(stack, lock)):
        value = call(task, *args, **kwargs)
    if not inspect.iscoroutine(value):
        return value
    # A wrapper has passed it on. Only this shows that, because others run it to its end. The next
    # call must not block a loop in which this one holds the lock.
    _GAVE_COROUTINE.get(task).add(is_in_loop)
    return _await_locked(task, lock, lambda: value)


def _is_async(task: Any, call: Callable[..., Any]) -> bool:
    return inspect.iscoroutinefunction(without_autoretry(task) if call is Task.__call__ else call)


async def _await_locked(task: Any, lock: Lock, start: Callable[[], Awaitable[Any]]) -> Any:
    async with lock as lease:
        with calling_directly(task, lease):
            return await start()


def _enter(stack: ExitStack, lock: Lock) -> Lease:
    """Enter the lock's block. A call without a timeout also waits out an outage of the store."""
    while True:
        try:
            return stack.enter_context(lock)
        except StoreError:
            if lock._wait_timeout < LONGEST or AppLocks.of(lock.app).is_stopping():
                raise
        time.sleep(RETRY_EVERY)


def _lock_of_call(task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Lock | None:
    """The lock that a direct call takes, if it takes one."""
    options = task._singleton_options
    # Celery calls an errback while the failed run holds its lock, or in the worker's main process,
    # which must never wait.
    if options is None or is_called_as_errback(task):
        return None
    caller = calling_request()
    is_on_worker = caller and not caller.is_eager
    is_in_test = not is_on_worker and is_in_test_runner()
    # A test may call the task, but what another task does there, it will do on a worker too.
    is_under_test = is_in_test and not caller and outermost_task() in (None, task)
    if options.lock_idempotency_key and not (is_under_test or _calls_itself(task)):
        raise ConfigurationError(
            f"Task {task.name} has a lock_idempotency_key, which a direct call, map, starmap and "
            "chunks would ignore, so a repeat would do the work again. Use delay() or a group, or "
            "apply() to run it in this process. To run it without a lock, call run()"
        )
    if is_in_test:
        url = own_setting(task.app, "singleton_store_url")
        if tidied(url or "", "The setting singleton_store_url") != "memory://":
            return None  # a unit test must not need a Redis, or change one
    headers = options.header_values(caller and caller.headers)
    if options.lacks_headers(headers):
        return None
    if is_on_worker and _may_wait_without_end(task.app, options):
        options = replace(options, lock_wait_timeout=LONGEST)
    try:
        check_arguments(task, args, kwargs)
        lock = Lock(task.app, options, *arguments_as_sent(task, args, kwargs))
        lock = lock.with_headers(headers) if headers else lock
    except (KeyDerivationError, TypeError):
        return None  # no such call can be sent, so no worker runs one
    lock._may_borrow = options.lends_kept_lock
    # On celery-aio-pool, the lock of a run belongs to none of the threads that it runs in.
    is_held = request_without_stack(task) and Run.of(task).named_key == lock.key
    return None if is_held else lock


def _may_wait_without_end(app: Any, options: LockOptions) -> bool:
    """Whether the call is an item of a chunk, whose other items an error would lose.

    But chunks may fill all slots, and then a workflow that has the lock could never end.
    """
    is_item = getattr(app.current_task, "name", "") in _MAPS
    has_timeout = options.lock_wait_timeout is not None
    return is_item and not (has_timeout or is_lock_of_workflow(app, options.lock_name))


def _calls_itself(task: Any) -> bool:
    """Whether the call is made in a run of the same task, which has had its key checked."""
    requests = task.request_stack.stack or [task.request]
    return any(not request.called_directly for request in requests)
