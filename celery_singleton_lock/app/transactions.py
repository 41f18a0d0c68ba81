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

from ..celery_glue.internals import is_in_test_case, used_connections
from ..errors import Holder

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


def is_in_transaction() -> bool:
    """Whether the current thread is in a Django transaction, on any database."""
    return any(map(_is_in_transaction, _connections()))


def deadlock_hint(holder: Holder) -> str:
    """What to add to the error of a caller that has waited for this holder in vain, if anything.

    The database cannot see such a deadlock, because one of the two locks is in Redis.
    """
    is_running = holder.state in (None, "held")
    if not (is_running and is_in_transaction()):
        return ""
    return (
        "The caller is in a Django transaction, so it may hold a row that the holder needs, and "
        "then each has waited for the other. If so, make the call after the commit, with "
        "transaction.on_commit(), or take the lock before the transaction writes"
    )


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
    return used_connections(db.connections)


def _is_in_transaction(connection: Any) -> bool:
    if not connection.in_atomic_block or connection.closed_in_transaction:
        return False
    return not is_in_test_case(connection)
