"""If the result backend raises in the main process, the run still gives back all that it has."""

from __future__ import annotations

import time
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import django
import pytest
from billiard.einfo import ExceptionInfo
from billiard.exceptions import WorkerLostError
from celery.exceptions import Reject, TaskRevokedError
from celery.signals import task_revoked
from celery.worker import state
from celery.worker.request import Request
from django.db import ConnectionHandler

from celery_singleton_lock.callers.databases import reopen_dropped_connections
from celery_singleton_lock.messages.requeueing import RequeueError
from celery_singleton_lock.worker import local_redelivery
from celery_singleton_lock.worker import request as request_module
from celery_singleton_lock.worker.local_redelivery import LocalRedelivery
from support import django_settings

pytestmark = pytest.mark.by_version


@pytest.fixture
def request_(receive, monkeypatch):
    request = receive(expires=3600)
    monkeypatch.setattr(request.task, "acks_late", True)
    monkeypatch.setattr(request.task.backend, "store_result", Mock(side_effect=OSError("closed")))
    monkeypatch.setattr(request, "free_kept_locks", Mock())
    yield request
    state.revoked.discard(request.id)
    state.task_ready(request)


def finish_jobs(request):
    request._locks.background.run(lambda: None).wait(60)


@pytest.mark.parametrize("is_expired", [False, True], ids=["revoked", "expired"])
def test_a_dropped_run_frees_its_slot_and_its_place_and_is_reported(request_, is_expired, caplog):
    if is_expired:
        request_.expires = request_.expires.replace(year=2000)
    else:
        state.revoked.add(request_.id)
    sent = []

    @task_revoked.connect
    def note(expired, **_):
        sent.append(bool(expired))

    with pytest.raises(TaskRevokedError):  # for which alone Celery frees the slot
        request_.execute_using_pool(None)

    task_revoked.disconnect(note)
    finish_jobs(request_)
    assert request_.acknowledged
    assert request_.free_kept_locks.called
    assert request_.revoked()
    assert sent == [is_expired]
    assert "Could not store the result of task order" in caplog.text


def fail_with(error, request):
    try:
        raise error
    except type(error):
        request.on_failure(ExceptionInfo())


@pytest.mark.parametrize(
    ("end", "is_killed"),
    [
        (lambda request: request.on_timeout(soft=False, timeout=1), True),
        (lambda request: request.terminate(Mock()), True),
        (partial(fail_with, WorkerLostError()), True),
        (partial(fail_with, Reject()), False),
    ],
    ids=["hard time limit", "terminated", "killed", "rejected"],
)
def test_a_run_that_has_started_frees_its_lock_and_its_message(
    request_, monkeypatch, end, is_killed
):
    released = Mock()
    for name in ("release_lock", "release_lock_when_gone"):
        monkeypatch.setattr(request_module, name, released)
    request_.on_accepted(1, time.monotonic())

    end(request_)

    finish_jobs(request_)
    request_._stop_renewing()
    assert request_.acknowledged
    assert released.called is is_killed  # else the child has released it


@pytest.mark.parametrize("is_alone", [True, False], ids=["failed", "revoked"])
def test_a_stopping_worker_reports_each_run_that_it_cannot_requeue(
    request_, receive, monkeypatch, caplog, is_alone
):
    monkeypatch.setattr(local_redelivery, "send", Mock(side_effect=RequeueError))
    monkeypatch.setattr(request_module, "release_lock", Mock())
    redelivery = LocalRedelivery(SimpleNamespace(app=None, call_soon=Mock()))
    for request in (request_, receive(), receive()):
        request.acknowledged = True
        request.delivery = request.delivery._replace(is_alone=is_alone)
        redelivery.accept(request, {})

    redelivery.close()

    finish_jobs(request_)
    assert sum("is lost" in record.message for record in caplog.records) == 3
    assert sum("Could not store the result" in record.message for record in caplog.records) == 3


def test_an_error_at_the_soft_time_limit_leaves_the_message_of_the_running_task_alone(
    request_, monkeypatch
):
    monkeypatch.setattr(Request, "on_timeout", Mock(side_effect=KeyError("in a user's hook")))

    with pytest.raises(KeyError):
        request_.on_timeout(soft=True, timeout=1)

    assert not request_.acknowledged


def test_a_dropped_django_connection_is_opened_again_and_a_working_one_is_kept(
    monkeypatch, tmp_path
):
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", django_settings.__name__)
    django.setup()
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(tmp_path / "results")}
    connections = ConnectionHandler(
        {name: dict(database) for name in ("default", "good", "unused")}
    )
    monkeypatch.setattr("django.db.connections", connections)
    for name in ("default", "good"):
        connections[name].ensure_connection()
    good = connections["good"].connection
    connections["default"].connection.close()  # as the server does when it restarts

    reopen_dropped_connections()

    assert connections["default"].cursor().execute("SELECT 7").fetchone() == (7,)
    assert connections["good"].connection is good
    assert connections["unused"].connection is None
    connections.close_all()
