"""Puts a release off until the Django transactions of the current thread have ended.

Otherwise the next holder would not see what the last one has written under the lock.
"""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable
from typing import Any

from ..internals import is_of_test_case


class _Pending:
    """Only Django's lists of commit callbacks refer to this.

    Django has no callback for a rollback. But it empties that list however a transaction ends, so
    this object is freed with the last one.
    """

    def on_commit(self) -> None:
        """Do nothing: Django drops this callback after it has called it."""


def call_after_transactions(release: Callable[[], object]) -> bool:
    """Call ``release`` after the last commit or rollback. Returns False if none is to come."""
    connections = _in_transaction()
    if not connections:
        return False
    pending = _Pending()
    weakref.finalize(pending, release)
    for connection in connections:
        connection.on_commit(pending.on_commit)
        # Move it to the front, or a task that delay_on_commit() sends could find the lock held. And
        # detach it from its savepoints, because a rollback to one does not end the transaction.
        _, *callback = connection.run_on_commit.pop()
        connection.run_on_commit.insert(0, (set(), *callback))
    return True


def _in_transaction() -> list[Any]:
    """The connections of this thread that are in an ``atomic()`` block whose end will commit."""
    db = sys.modules.get("django.db")
    if db is None or not sys.modules["django.conf"].settings.configured:
        return []
    return [
        connection
        for connection in db.connections.all(initialized_only=True)
        if connection.atomic_blocks
        and connection.commit_on_exit
        and not connection.closed_in_transaction
        and not is_of_test_case(connection.atomic_blocks[0])
    ]
