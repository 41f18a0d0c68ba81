from __future__ import annotations

import os
import socket
import subprocess
from collections.abc import Callable, Iterator
from typing import NoReturn
from weakref import WeakSet

import pytest
from celery import _state
from celery.worker import state

from celery_singleton_lock.locking.store_lease import StoreLease, new_owner_token
from celery_singleton_lock.locking.stores.base import Claimant, LockRequest
from support.fake_clock import FakeClock
from support.unit.absent_store import AbsentStore
from support.unit.alone_with_celery import no_results_of_other_tests, no_tasks_of_other_tests  # noqa: F401
from support.unit.progress_bar import progress_bar, stored  # noqa: F401

#: What no test of this folder does: whose method it is, its name, and what it does.
IO = [
    (socket.socket, "connect", "connects"),
    (socket.socket, "connect_ex", "connects"),
    (subprocess.Popen, "__init__", "starts a process"),
    (os, "fork", "forks"),
]
#: Has to start a program, because eventlet minds what else its process does.
EXCEPTED = "test_a_body_in_a_greenlet_is_stopped_where_it_waits_unless_it_has_finished"


@pytest.fixture(autouse=True)
def no_io(request: pytest.FixtureRequest) -> Iterator[None]:
    """A test that connects or starts a process fails, even if the package catches all errors."""
    # Not the fixture monkeypatch, which would then be undone after all other fixtures.
    with pytest.MonkeyPatch.context() as monkeypatch:
        if request.node.originalname != EXCEPTED:
            for owner, name, what in IO:
                monkeypatch.setattr(owner, name, _refuse(what), raising=False)
        yield


def _refuse(what: str) -> Callable[..., NoReturn]:
    def refuse(*args: object, **_: object) -> NoReturn:
        if args[1:2] and list(args[1])[:1] == ["git"]:  # Hypothesis, before it reports a failure
            raise OSError
        pytest.fail(
            f"A unit test {what}. It belongs in tests/contract if it needs a server, in "
            "tests/worker if it needs a worker, and else in tests/processes."
        )

    return refuse


@pytest.fixture(autouse=True)
def no_runs() -> None:
    """Celery counts the runs of its process, also what an earlier test has left."""
    state.reserved_requests.clear()


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock()


@pytest.fixture
def store(clock: FakeClock) -> AbsentStore:
    return AbsentStore(clock=clock)


@pytest.fixture
def new_lease(store: AbsentStore, clock: FakeClock):
    """Makes leases on one store, as two runs would."""

    def make(key: str = "report", task_id: str = "first", ttl: float = 30.0) -> StoreLease:
        return StoreLease(
            store,
            LockRequest(key, new_owner_token(), ttl, Claimant(task_id, "celery@here", 1)),
            clock=clock,
        )

    return make


@pytest.fixture
def shared_tasks_of_this_test(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shared tasks are bound to all apps, also to those of other tests: here, to none of them."""
    monkeypatch.setattr(_state, "_apps", WeakSet())
    monkeypatch.setattr(_state, "_on_app_finalizers", set(_state._on_app_finalizers))
