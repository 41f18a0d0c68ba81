"""Which message a mark is for, when it is left, and which stored success counts for a copy."""

from __future__ import annotations

import time

import pytest
from celery import Celery, states

from celery_singleton_lock import SingletonTask
from celery_singleton_lock.callers.result_backend import has_succeeded
from celery_singleton_lock.messages.copies import LONG_AGO, MARGIN, done_mark
from celery_singleton_lock.messages.delivery import Delivery, new_message_id
from celery_singleton_lock.messages.headers import NEVER, Waiting
from support.waiting import DEADLINE

KEY = "singleton:{7}:1:report:42"


@pytest.fixture
def app():
    app = Celery("tests", broker="memory://", backend="cache+memory://", set_as_current=False)
    app.conf.singleton_store_url = "memory://"
    yield app
    app.close()


@pytest.fixture
def task(app):
    return app.task(base=SingletonTask, name="report", shared=False)(body)


def body():
    return "ran"


def mark(task, waiting=NEVER, **delivery):
    """What the run of a message leaves that has just come."""
    just_now = time.monotonic() + DEADLINE  # however slow this machine is
    given = {"owner_token": "mine", "message_id": "one", "received_at": just_now}
    return done_mark(task, "its id", Delivery(**{**given, **delivery}), waiting, KEY)


def test_copies_of_a_message_share_one_success_marker_in_the_bucket_of_the_lock(task):
    assert mark(task).key == mark(task, received_at=0.0).key
    assert mark(task).key.startswith("singleton:{7}:done:")


@pytest.mark.parametrize("other", [{"message_id": "two"}, {"queue": "another one"}])
def test_another_publish_or_another_queue_gets_a_different_success_marker(task, other):
    assert mark(task).key != mark(task, **other).key


def test_a_message_without_an_id_has_no_success_marker(task):
    assert mark(task, message_id="") is None


def test_a_run_that_starts_at_once_and_is_acknowledged_early_needs_no_success_marker(task):
    assert not mark(task).is_needed


@pytest.mark.parametrize(
    "why",
    [
        {"waiting": Waiting(is_redelivered=True)},
        {"waiting": Waiting(requeues=1)},
        {"received_at": time.monotonic() - LONG_AGO - 0.1},
    ],
)
def test_a_run_that_may_be_delivered_twice_needs_a_success_marker(task, why):
    assert mark(task, **why).is_needed


def test_a_run_with_acks_late_needs_a_success_marker(app):
    late = app.task(base=SingletonTask, name="late", shared=False, acks_late=True)(body)

    assert mark(late).is_needed


@pytest.mark.parametrize(("visibility", "lives"), [({}, 3600.0), ({"visibility_timeout": 7}, 7.0)])
def test_a_success_marker_lives_as_long_as_the_broker_may_deliver_a_copy(
    app, task, visibility, lives
):
    app.conf.broker_transport_options = visibility

    assert mark(task).seconds == lives + MARGIN


def test_a_message_id_of_ours_records_when_the_message_was_published():
    before = time.time()
    given = Delivery("mine", message_id=new_message_id()).published_at

    assert before - 0.001 <= given <= time.time() + 0.001
    assert Delivery("mine", message_id="somebody's own").published_at == 0.0


def test_a_success_stored_before_the_publish_belongs_to_another_message(task):
    task.backend.store_result("used again", "first", states.SUCCESS)

    assert has_succeeded(task, "used again", time.time() - 60)
    assert has_succeeded(task, "used again")
    assert not has_succeeded(task, "used again", time.time() + 60)
