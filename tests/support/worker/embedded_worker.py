"""Celery's worker in a thread, as users' tests have it, without its lasting changes."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from celery import Celery, _state
from celery.contrib.testing.worker import TestWorkController, start_worker

from support.waiting import DEADLINE


@contextmanager
def embedded_worker(app: Celery, concurrency: int) -> Iterator[TestWorkController]:
    """Celery would otherwise keep its app as the default, and log past pytest to the terminal."""
    # Or Celery 5.4 warns, which is an error here, and start_worker() would wait for ever.
    app.conf.broker_connection_retry_on_startup = True
    how = {"pool": "threads", "concurrency": concurrency, "shutdown_timeout": DEADLINE}
    with (
        patch.object(app.log, "setup"),
        patch.object(_state, "default_app", app),
        patch.object(_state._tls, "current_app", app),
        start_worker(app, perform_ping_check=False, **how) as worker,
    ):
        yield worker
