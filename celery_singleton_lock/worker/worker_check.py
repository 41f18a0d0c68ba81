"""Checks that a worker can lock before it takes work."""

from __future__ import annotations

from typing import Any

from celery import bootsteps
from celery.exceptions import CeleryCommandException

from ..app.locks import AppLocks
from ..errors import ConfigurationError, SingletonError
from ..escaping import get_logger
from ..options.lock_options import is_enabled
from . import startup_warnings

logger = get_logger(__name__)


class StoreCheck(bootsteps.StartStopStep):
    """Refuses to start a worker that cannot lock, with one line that says what to do.

    It also notifies the runs in the pool that the worker stops. Celery stops this step before the
    pool, which then waits for all runs to end. A run that waits in its slot has to leave it.
    """

    requires = ("celery.worker.components:Pool",)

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

        If the worker cannot lock, raises an error that makes it exit.
        """
        try:
            locks = AppLocks.of(worker.app)
            locks.runs_in_children = _has_child_processes(worker)
            if not locks.store.is_shared_between_processes and locks.runs_in_children:
                raise CeleryCommandException(
                    f"{locks} cannot share locks between processes. Set singleton_store_url to a "
                    "Redis URL, or start the worker with --pool threads or --pool solo",
                    exit_code=1,
                )
            checked = (
                getattr(task, "_singleton_checked", None) for task in worker.app.tasks.values()
            )
            tasks = list(filter(None, checked))
            for options in tasks:
                locks.check_store(options)
            locks.check(tasks)
            concerns = locks.store.concerns()
        except SingletonError as error:
            raise _refusal(error) from error
        locks.stop_flag.set(False)
        locks.store.close()  # the first children that are forked need not inherit a connection
        logger.info("Singleton locks are stored in %s", locks)
        for line in (*startup_warnings.on_tasks(worker), *concerns):
            logger.warning(line)

    def stop(self, worker: Any) -> None:
        """Notify the runs that wait in their slots that the worker stops."""
        AppLocks.of(worker.app).stop_flag.set(True)

    terminate = stop


def _refusal(error: SingletonError) -> CeleryCommandException:
    """The exception that makes ``celery worker`` print this error and exit."""
    return CeleryCommandException(f"celery-singleton-lock: {error}", exit_code=1)


def _has_child_processes(worker: Any) -> bool:
    from celery.concurrency.prefork import TaskPool  # only workers need it

    return issubclass(worker.pool_cls, TaskPool)
