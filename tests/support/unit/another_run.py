"""Another run, which has the lock that a test wants."""

from __future__ import annotations

from threading import Thread
from typing import Any

from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.locking.stores.base import Claimant, LockRequest
from support.waiting import wait_until

#: What a lock says of it.
THEM = Claimant("theirs", "celery@there", 7)


def another_holds(app: Any, key: str, call: str = "") -> None:
    """Have it take this lock of the app. ``call`` is the digest of its call."""
    request = LockRequest(key, "theirs", 600.0, THEM._replace(call=call))
    assert AppLocks.of(app).store.acquire(request).is_acquired


def another_runs(task: Any, *args: Any) -> str:
    """Have it take the lock of this call, as an equal call. Returns the key."""
    key: str = task._singleton_options.key("singleton:", args, {})
    another_holds(task.app, key, task._singleton_options.call_digest(args, {}))
    return key


def another_ends_when_waited_for(app: Any, key: str) -> None:
    """Have it release the lock as soon as somebody waits for that."""
    store = AppLocks.of(app).store

    def end() -> None:
        wait_until(lambda: store.status(key).waiting, "somebody waits")
        store.release(key, "theirs")

    Thread(target=end, daemon=True).start()
