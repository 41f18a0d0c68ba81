"""Puts a release off until the Django transactions of the current thread have ended.

Otherwise the next holder would not see what the last one has written under the lock.

Django has no hook for a rollback, so this wraps the methods of the connection. That also puts the
release before all ``on_commit`` callbacks, which may send a task that needs the lock.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from ..celery_glue.internals import is_of_test_case

#: The attribute of a connection that has what to call when its transaction ends.
_PENDING = "singleton_pending"


def call_after_transactions(release: Callable[[], object]) -> None:
    """Call ``release`` after the last commit or rollback, or now if there is no transaction."""
    connection = next(filter(_is_in_transaction, _connections()), None)
    if connection is None:
        release()
        return
    if _PENDING not in vars(connection):
        setattr(connection, _PENDING, deque())
        for name in "commit", "rollback", "close":
            setattr(connection, name, partial(_end, connection, getattr(connection, name)))
    # Another database may still be in a transaction then.
    getattr(connection, _PENDING).append(partial(call_after_transactions, release))


def _end(connection: Any, method: Callable[[], None]) -> None:
    try:
        method()
    finally:
        pending = getattr(connection, _PENDING)
        while pending and not _is_in_transaction(connection):
            pending.popleft()()


def _connections() -> list[Any]:
    """The connections that this thread has used; none outside a Django project."""
    db = sys.modules.get("django.db")
    if db is None or not sys.modules["django.conf"].settings.configured:
        return []
    return list(db.connections.all(initialized_only=True))


def _is_in_transaction(connection: Any) -> bool:
    if not connection.atomic_blocks or connection.closed_in_transaction:
        return False
    return not is_of_test_case(connection.atomic_blocks[0])
