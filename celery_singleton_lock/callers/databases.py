"""Keeps Django's database connections usable for the result backend.

Celery renews them only before and after a task, in the process of the body. After a restart of the
database, a run that tries again to store its result would fail each time. So would the worker's
main process, which stores the result of a task that was revoked or killed, and sends its signals.
"""

from __future__ import annotations

import sys
from typing import Any

from ..celery_glue.internals import used_connections
from ..text.loggers import get_logger

logger = get_logger(__name__)


def reopen_dropped_connections() -> None:
    """Close this thread's connections that do not work. Django opens them again when needed."""
    django_db = sys.modules.get("django.db")
    if django_db is None:
        return
    try:
        for connection in used_connections(django_db.connections):
            if connection.connection is not None:
                _close_if_dropped(connection)
    except Exception as error:  # noqa: BLE001 -- Django is not configured, or closing has failed
        logger.debug("Could not check Django's database connections: %r", error)


def _close_if_dropped(connection: Any) -> None:
    try:
        with connection.cursor() as cursor:
            cursor.execute(f"SELECT 1{connection.features.bare_select_suffix}")
    except Exception as error:  # noqa: BLE001 -- each driver has errors of its own
        logger.debug("Closing a database connection that does not work: %r", error)
        connection.close()
