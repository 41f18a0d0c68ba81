"""Remote commands find a running body, although Celery knows one request for each task id."""

from __future__ import annotations

import os
import time
from unittest import mock
from uuid import uuid4

import pytest
from celery.worker import state
from celery.worker.control import Panel

from celery_singleton_lock.worker import revokes
from celery_singleton_lock.worker.received import note_in_pool

pytestmark = pytest.mark.by_version


@pytest.fixture
def start(receive):
    """Starts a body, whose ``terminate`` only counts its calls."""
    revokes.install_revoke_hooks()
    started = []

    def start():
        request = receive(task_id=uuid4().hex)
        request.is_in_pool, request.time_start, request.worker_pid = True, time.time(), os.getpid()
        request.terminate = mock.Mock()
        note_in_pool(request)
        state.task_accepted(request)
        started.append(request)
        return request

    yield start
    for request in started:
        state.task_ready(request)


@pytest.mark.parametrize("has_left_again", [False, True])
@pytest.mark.parametrize("waits_for", ["the record of revokes", "another body"])
def test_terminate_ends_a_body_whose_message_comes_again_while_the_command_waits(
    start, receive, monkeypatch, waits_for, has_left_again
):
    """On gevent and eventlet, the worker goes on receiving messages during a remote command."""
    bodies = [start(), start()]
    copies = [receive(task_id=body.id) for body in bodies]

    def deliver_copies(*_, **__):
        for copy in copies:
            state.task_reserved(copy)
            if has_left_again:
                state.task_ready(copy)

    record = mock.Mock()
    monkeypatch.setattr(revokes, "get_revoke_record", lambda _: record)
    for body in bodies:  # Celery ends them in any order
        waiting = body.terminate if waits_for == "another body" else record.add
        waiting.side_effect = deliver_copies

    Panel.data["terminate"](mock.Mock(), signal="TERM", task_id=[body.id for body in bodies])

    assert [body.terminate.call_count for body in bodies] == [1, 1]


def test_query_task_shows_the_body_and_not_the_second_delivery(start, receive):
    body = start()
    copy = receive(task_id=body.id)
    state.task_reserved(copy)

    answer = Panel.data["query_task"](mock.Mock(), ids=[body.id])

    assert answer[body.id][0] == "active"
