"""Checks that a worker can lock before it takes work."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from celery import bootsteps
from celery.exceptions import CeleryCommandException

from ..app.commands import app_name
from ..app.shared_memory import SHARED_MEMORY
from ..app.this_worker import THIS_WORKER
from ..celery_glue.required_names import explain, missing
from ..errors import ConfigurationError, SingletonError
from ..messages.other_brokers import is_untested
from ..options.lock_options import is_enabled
from ..options.names import DEDUPLICATING_SCOPES
from ..text.loggers import get_logger
from .pools import pool_name
from .spawning import is_spawning, pass_state_to_children
from .store_check import BrokerWait, check_later, check_now

logger = get_logger(__name__)


class StoreCheck(bootsteps.StartStopStep):
    """Refuses to start a worker that cannot lock, with one line that says what to do."""

    requires = ("celery.worker.components:Pool",)

    def __init__(self, worker: Any, **kwargs: Any) -> None:
        """Look for the names of Celery that this worker needs, before any step uses one."""
        super().__init__(worker, **kwargs)
        with suppress(ConfigurationError):  # a wrong singleton_enabled, which include_if reports
            for condition in _conditions(worker):
                _check_names(condition)

    def include_if(self, worker: Any) -> bool:
        """Whether locks are enabled. Even if not, a task with wrong options stops the worker."""
        for task in worker.app.tasks.values():
            error = getattr(task, "_singleton_checked", None)
            if isinstance(error, ConfigurationError):  # it was deferred when Celery bound the task
                raise _refusal(error)
        if not is_enabled(worker.app):
            logger.warning("singleton_enabled is False, so all tasks of this app run without locks")
            return False
        return True

    def create(self, worker: Any) -> None:
        """Before the pool starts: test the store, and log warnings about the setup.

        If the worker will never be able to lock, raises an error that makes it exit.
        """
        if is_spawning(worker):
            _check_names("spawn")
            pass_state_to_children(worker)
        try:
            if not check_now(worker):
                worker.steps.insert(0, BrokerWait(worker))
        except SingletonError as error:
            raise _refusal(error) from error
        except AttributeError:
            _check_names("address")
            raise
        _note_command_line(worker)

    def start(self, worker: Any) -> None:
        """Once the pool has started: if the store was down, keep testing it in a thread."""
        if SHARED_MEMORY.get(worker.app).status.is_unchecked:
            check_later(worker.app)


def _note_command_line(worker: Any) -> None:
    """Keep what warnings about overdue holders need, before the pool's processes are forked."""
    this_worker = THIS_WORKER.get(worker.app)
    this_worker.name = worker.hostname
    this_worker.default_limits = worker.time_limit, worker.soft_time_limit
    this_worker.app_name = app_name(worker.app)


def _conditions(worker: Any) -> Iterator[str]:
    """The conditions of ``required_names.TABLE`` that hold. Check each before taking the next."""
    yield "always"
    if not is_enabled(worker.app):
        return
    yield "locks"
    yield pool_name(worker.pool_cls)
    with worker.app.connection_for_read() as connection:  # does not connect
        yield connection.transport.driver_type
        if is_untested(connection):
            yield "other broker"
    checked = [getattr(task, "_singleton_checked", None) for task in worker.app.tasks.values()]
    if any(getattr(options, "lock_scope", None) in DEDUPLICATING_SCOPES for options in checked):
        yield "spare copies"
    if any(getattr(options, "is_workflow", False) for options in checked):
        yield "workflow"
        if is_spawning(worker):
            yield "workflow, spawn"
    if "celery_singleton_lock.apps" in sys.modules:
        yield "django"


def _check_names(condition: str) -> None:
    """Refuse to start if a name is missing that the worker cannot do without. Warn of others."""
    absent = missing(condition)
    if needed := [row for row in absent if not row.harm]:
        raise _refusal(explain(needed))
    for row in absent:
        logger.warning("Starting anyway, although %s", explain([row]))


def _refusal(error: SingletonError | str) -> CeleryCommandException:
    """The exception that makes ``celery worker`` print this error and exit."""
    return CeleryCommandException(f"celery-singleton-lock: {error}", exit_code=1)
