"""A task that is called as a function, as by ``chunks``, takes its lock as a ``with`` block does.

Its caller needs the value, so it waits, whatever ``on_conflict`` says.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from celery import Task

from ..app.context import ExecutionId, calling_directly, owner_here, request_without_stack
from ..app.hooks import lock_keys
from ..app.manual_wait import find_locks
from ..errors import ConfigurationError, KeyDerivationError
from ..internals import is_called_as_errback, is_in_test_runner
from ..locking.stores import tidied
from ..manual_lock import Lock
from ..options.lock_options import LONGEST, own_setting
from ..publishing.calls import arguments_as_sent, check_arguments
from .run import Run

#: The tasks of Celery that call another one for each item. ``chunks`` sends the second.
_MAPS = ("celery.map", "celery.starmap")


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
    if _returns_coroutine(task, call):
        return _await_locked(task, lock, owner_here(), lambda: call(task, *args, **kwargs))
    with lock as lease, calling_directly(task, lease):
        value = call(task, *args, **kwargs)
    if inspect.iscoroutine(value):  # its work has not begun
        return _await_locked(task, lock, owner_here(), lambda: value)
    return value


async def _await_locked(
    task: Any, lock: Lock, caller: ExecutionId, start: Callable[[], Awaitable[Any]]
) -> Any:
    """Await a call under its lock. Even in another asyncio task, it never waits for its caller."""
    locks = await find_locks(task.app)
    with locks.borrowing(caller, lock_keys(task.app, lock.key)):
        async with lock as lease:
            with calling_directly(task, lease):
                return await start()


def _returns_coroutine(task: Any, call: Callable[..., Any]) -> bool:
    """Whether a call is going to return a coroutine, as far as that can be told before.

    A wrapper of an ``async def`` may pass it on, or run it to its end. It cannot do that in a loop.
    """
    if inspect.iscoroutinefunction(call):
        return True
    if asyncio._get_running_loop():
        return inspect.iscoroutinefunction(inspect.unwrap(task.run))
    return call is Task.__call__ and inspect.iscoroutinefunction(task.run)


def _lock_of_call(task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Lock | None:
    """The lock that a direct call takes, if it takes one."""
    options = task._singleton_options
    # Celery calls an errback while the failed run holds its lock, or in the worker's main process.
    if options is None or is_called_as_errback(task):
        return None
    caller = task.app.current_worker_task
    is_on_worker = caller and not caller.request.is_eager
    if not is_on_worker and is_in_test_runner():
        url = own_setting(task.app, "singleton_store_url")
        if tidied(url or "", "The setting singleton_store_url") != "memory://":
            return None  # a unit test must not need a Redis, or change one
    elif options.lock_idempotency_key and not _calls_itself(task):
        raise ConfigurationError(
            f"Task {task.name} has a lock_idempotency_key, which a direct call, map, starmap and "
            "chunks would ignore, so a repeat would do the work again. Use delay() or a group, or "
            "apply() to run it in this process. To run it without a lock, call run()"
        )
    headers = options.header_values(caller and caller.request.headers)
    if options.lacks_headers(headers):
        return None
    if options.lock_wait_timeout is None and getattr(task.app.current_task, "name", "") in _MAPS:
        options = replace(options, lock_wait_timeout=LONGEST)  # or the other items would be lost
    try:
        check_arguments(task, args, kwargs)
        lock = Lock(task.app, options, *arguments_as_sent(task, args, kwargs))
        lock = lock.with_headers(headers) if headers else lock
    except (KeyDerivationError, TypeError):
        return None  # no such call can be sent, so no worker runs one
    # On celery-aio-pool, the lock of a run belongs to none of the threads that it runs in.
    is_held = request_without_stack(task) and Run.of(task).named_key == lock.key
    return None if is_held else lock


def _calls_itself(task: Any) -> bool:
    """Whether the call is made in a run of the same task, which has had its key checked."""
    requests = task.request_stack.stack or [task.request]
    return any(not request.called_directly for request in requests)
