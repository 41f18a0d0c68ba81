"""Keeps Django's database connections usable in the worker's main process.

Celery renews them around each task, but only in the process of the body. The main process uses them
too, for the result backend and the signal receivers of a task that was revoked or killed. After a
restart of the database, each such use would fail until the worker is restarted.
"""

from __future__ import annotations

import sys
from contextlib import suppress


def reopen_dropped_connections() -> None:
    """Close this thread's connections that do not work. Django opens them again when needed."""
    django_db = sys.modules.get("django.db")
    with suppress(Exception):  # Django is imported but not configured, or closing has failed
        for connection in django_db.connections.all(initialized_only=True) if django_db else ():
            try:
                if connection.connection is not None:
                    with connection.cursor() as cursor:
                        cursor.execute(f"SELECT 1{connection.features.bare_select_suffix}")
            except Exception:  # each driver has errors of its own
                connection.close()
