"""Tasks with limits and rates for ``celery singleton`` in this process, and runs of them."""

from __future__ import annotations

import math
from typing import Any

import pytest

from celery_singleton_lock import SingletonTask
from celery_singleton_lock.app.locks import AppLocks
from celery_singleton_lock.locking.stores.base import Claimant, LockRequest, Place
from support.unit.cli_of_one_app import HERE


def _body(tenant: Any, page: int = 0) -> None:
    """Does nothing."""


def _asks_a_database(tenant: Any, page: int = 0) -> Any:
    pytest.fail("Only callers and runs may call this")


TASKS: dict[str, dict[str, Any]] = {
    "export": {"lock_limit": 3, "on_conflict": "wait"},
    "api": {"lock_limit": math.inf, "lock_rate": "3/h"},
    "by_plan": {
        "lock_limit": _asks_a_database,
        "lock_rate": _asks_a_database,
        "on_conflict": "wait",
    },
    "ping": {"lock_limit": 2, "on_conflict": "skip"},
    "paced": {"lock_limit": 2, "lock_min_hold_from_start": 3600, "on_conflict": "wait"},
}


class Runs:
    """Adds :data:`TASKS` to an app, each with a lock for each tenant, and stages their runs."""

    def __init__(self, app: Any) -> None:
        self._app, self._store = app, AppLocks.of(app).store
        for name, options in TASKS.items():
            common = {"base": SingletonTask, "shared": False, "lock_args": "tenant"}
            app.task(name=name, **common, **options)(_body)

    def key(self, task: str, tenant: Any = "acme") -> str:
        """The lock key of a tenant."""
        options = self._app.tasks[task]._singleton_options
        return options.key(AppLocks.of(self._app).address.key_prefix, (tenant,), {})

    def ask(self, task: str, ids: str, tenant: Any = "acme", worker: str = HERE) -> str:
        """Have a run for each letter in ``ids`` take a seat or wait. Returns the lock key."""
        for task_id in ids:
            claimant, token = Claimant(task_id, worker, 7), self._token(task, task_id)
            self._store.acquire(
                LockRequest(self.key(task, tenant), token, 600.0, claimant, Place())
            )
        return self.key(task, tenant)

    def end(self, task: str, ids: str, **how: Any) -> None:
        """Have these runs release their seats."""
        for task_id in ids:
            assert self._store.release(self.key(task), self._token(task, task_id), **how)

    def _token(self, task: str, task_id: str) -> str:
        return self._app.tasks[task]._singleton_options.terms.token(task_id)


@pytest.fixture
def runs(app: Any, store: Any) -> Runs:
    """The worker HERE runs all that it is asked about."""
    app.control.say["query_task"] = {HERE: lambda ids: dict.fromkeys(ids, ("active", {}))}
    return Runs(app)
