"""How the main process redelivers the runs that could not be requeued."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from celery import Celery

from celery_singleton_lock.messages.delivery import Delivery
from celery_singleton_lock.messages.requeueing import RequeueError
from celery_singleton_lock.worker import local_redelivery
from celery_singleton_lock.worker.local_redelivery import LocalRedelivery

pytestmark = pytest.mark.by_version


def new_request(channel, is_acknowledged, **more):
    return SimpleNamespace(
        message=SimpleNamespace(
            channel=channel, headers={"task": "order"}, properties={}, delivery_info={}
        ),
        acknowledged=is_acknowledged,
        delivery=Delivery("token", queue="orders"),
        **{"id": "one", "name": "order", "args": (), "kwargs": {}, "request_dict": {}, **more},
    )


@pytest.mark.parametrize(
    ("is_acknowledged", "is_old", "is_kept"),
    [(False, False, True), (False, True, False), (True, True, True)],
    ids=["unacknowledged", "over a lost connection", "acknowledged, over a lost connection"],
)
def test_a_message_that_the_broker_redelivers_is_not_redelivered_locally(
    is_acknowledged, is_old, is_kept
):
    soon = []
    consumer = SimpleNamespace(
        connection=SimpleNamespace(connected=True),
        task_consumer=SimpleNamespace(channel=SimpleNamespace(connection="new")),
        call_soon=soon.append,
    )
    channel = SimpleNamespace(connection="old" if is_old else "new")

    LocalRedelivery(consumer).accept(new_request(channel, is_acknowledged), {"eta": None})

    assert bool(soon) is is_kept


@pytest.mark.parametrize("has_begun", [False, True], ids=["waits", "has begun"])
def test_a_run_is_received_again_after_a_reconnect_unless_it_has_started(has_begun):
    soon, received = [], []
    tasks = SimpleNamespace(channel="new", on_message=received.append)
    app = Celery(set_as_current=False, changes={"singleton_store_url": "memory://"})
    redelivery = LocalRedelivery(
        SimpleNamespace(task_consumer=tasks, call_soon=soon.append, app=app)
    )
    request = new_request("old", True)
    request.message.acknowledged = True
    redelivery.accept(request, {})
    soon.clear()

    redelivery.connect()
    if has_begun:  # in a thread
        redelivery.forget(request)
    soon.pop()()

    assert received == [request.message][has_begun:]


def test_a_stopping_worker_fails_and_logs_each_run_that_it_cannot_requeue(monkeypatch, caplog):
    failures = Mock()
    redelivery = LocalRedelivery(SimpleNamespace(app=None, call_soon=Mock()))
    call = {"args": ["secret"], "request_dict": {"argsrepr": "('***',)"}}
    runs = [new_request("new", True, on_failure=failures, **call) for _ in range(3)]
    for run in runs:
        redelivery.accept(run, {})
    monkeypatch.setattr(local_redelivery, "send", Mock(side_effect=RequeueError))

    redelivery.close()

    assert failures.call_count == 3
    assert sum("is lost" in record.message for record in caplog.records) == 3
    assert caplog.text.count("args=('***',) kwargs={}") == 3
