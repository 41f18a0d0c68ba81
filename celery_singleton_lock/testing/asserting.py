"""What a test asserts: which run was a duplicate, and which lock is free."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from celery import states

from ..callers.results import DuplicateTaskError
from ..errors import ConfigurationError, Holder
from ..manual_lock import Lock
from ..options.lock_options import is_enabled
from ..signals import LockEvent, lock_acquired

#: Seconds between two looks at a lock, or at a result.
POLL_INTERVAL = 0.01


def assert_duplicate(result: Any, of: Any = None, timeout: float = 10.0) -> None:
    """Assert that a call was skipped, or was not even sent, because another task holds the lock.

    A repeat to which a worker gives the first result, under ``lock_idempotency_key``, looks like
    any success. Use :func:`assert_not_run` for that.

    Args:
        result: What ``delay()`` returned.
        of: The task that must hold the lock: the holder from :func:`held`, or the result of another
            call. By default, any holder is accepted. Leave it out if the lock has several holders,
            because a duplicate only records one of them.
        timeout: Seconds to wait for a worker.

    Raises:
        AssertionError: The call ran, or it was a duplicate of a different task.
    """
    __tracebackhide__ = True
    holder = _holder(result, timeout)
    if holder is None:
        raise AssertionError(
            f"The call was not a duplicate: task {result.id} ended as {result.state} with "
            f"{result.result!r}"
        )
    if of is not None and holder.task_id != of.task_id:
        raise AssertionError(f"The call was a duplicate of {holder}, not of {of.task_id}")


def _holder(result: Any, timeout: float) -> Holder | None:
    """The run that has the lock if the call was a duplicate, else ``None``."""
    if result.is_duplicate:
        holder: Holder | None = result.holder
        return holder
    error = result.get(timeout=timeout, propagate=False, interval=POLL_INTERVAL)
    is_skipped = result.state == states.REVOKED and isinstance(error, DuplicateTaskError)
    return error.holder if is_skipped else None


@contextmanager
def assert_not_run(task: Any) -> Iterator[None]:
    """Assert that ``task`` does not run in a ``with`` block. Direct calls are not detected.

    ::

        with held(send_invoice.lock(7)), assert_not_run(send_invoice):
            client.post("/orders/7/pay/")

    With a worker, wait for the results inside the block.

    Raises:
        AssertionError: The task acquired its lock inside the block.
        ConfigurationError: ``singleton_enabled`` is ``False``.
    """
    __tracebackhide__ = True
    if not is_enabled(task.app):
        raise ConfigurationError(
            "assert_not_run cannot detect runs while singleton_enabled is False. Remove that "
            "setting for this test"
        )
    started: list[str] = []

    def note(event: LockEvent, **_: Any) -> None:
        if event.task_name == task.name and event.at == "start":
            started.append(event.task_id)

    lock_acquired.connect(note, weak=False)
    try:
        yield
    finally:
        lock_acquired.disconnect(note)
    if started:
        raise AssertionError(
            f"{task.name} was not expected to run, but it did: {', '.join(started)}"
        )


def assert_free(lock: Lock, timeout: float = 10.0) -> None:
    """Assert that a lock is free: not held, not locked for a retry, and not reserved for a call.

    Args:
        lock: ``task.lock(...)``, or ``lock(app, name, ...)``.
        timeout: Seconds to wait for a worker, which releases a lock after it stores the result.
            There is no wait for eager tasks.

    Raises:
        AssertionError: The lock is held.
    """
    __tracebackhide__ = True
    give_up_at = time.monotonic() + (0.0 if lock.app.conf.task_always_eager else timeout)
    while holder := lock.holder():
        if time.monotonic() >= give_up_at:
            how = ", and ".join(other.how_held() for other in lock.holders() or [holder])
            raise AssertionError(f"{lock.key} is {how}")
        time.sleep(POLL_INTERVAL)
