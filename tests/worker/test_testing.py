"""What users get for their tests, with a worker in a thread and locks in memory."""

from __future__ import annotations

import logging

import pytest
from celery import Celery

from celery_singleton_lock import LeaseLostError, LockHeldError, SingletonTask
from celery_singleton_lock.testing import (
    assert_duplicate,
    assert_free,
    assert_not_run,
    fresh_locks,
    held,
    lose,
    settings,
    store_away,
)
from support.waiting import DEADLINE, wait_until
from support.worker.embedded_worker import embedded_worker

pytestmark = pytest.mark.quick


def pay(self, order_id):
    return order_id


def wait(self, order_id):
    return order_id


def lose_lock(self, order_id):
    lose(self.lock(order_id))
    self.lease.check()


@pytest.fixture(scope="module")
def app():
    """With a worker that goes on from test to test."""
    app = Celery("shop", set_as_current=False, broker="memory://", backend="cache+memory://")
    app.conf.singleton_store_url = "memory://"
    app.conf.broker_transport_options = {"polling_interval": 0.01}
    options = {"base": SingletonTask, "bind": True, "shared": False}
    app.task(name="pay", **options)(pay)
    app.task(name="wait", on_conflict="wait", **options)(wait)
    app.task(name="lose", **options)(lose_lock)
    with embedded_worker(app, concurrency=2):
        yield app


@pytest.fixture(autouse=True)
def no_locks_of_other_tests(app):
    with fresh_locks(app, longest_wait=DEADLINE):
        yield


def value(result):
    return result.get(timeout=DEADLINE, interval=0.01)


def test_a_duplicate_is_skipped_and_the_lock_is_free_after_a_run(app):
    pay = app.tasks["pay"]

    with held(pay.lock(7)) as holder, assert_not_run(pay):
        assert_duplicate(pay.delay(7), of=holder, timeout=DEADLINE)

    assert value(pay.delay(7)) == 7
    assert_free(pay.lock(7), timeout=DEADLINE)


def test_a_run_waits_for_a_held_lock_but_not_for_long(app, caplog):
    caplog.set_level(logging.INFO, "celery_singleton_lock")
    wait = app.tasks["wait"]

    with held(wait.lock(7)), assert_not_run(wait):
        result = wait.delay(7)
        wait_until(lambda: wait.lock(7).key in caplog.text, "the run has found the lock held")
    assert value(result) == 7

    # The worker has parked a run by now, and still has to notice the new setting.
    with held(wait.lock(8)), settings(app, singleton_longest_wait=0.1):
        other = wait.delay(8)
        with pytest.raises(LockHeldError, match="singleton_longest_wait"):
            value(other)


def test_a_run_that_loses_its_lock_notices(app):
    with pytest.raises(LeaseLostError):
        value(app.tasks["lose"].delay(7))


def test_a_run_starts_once_the_store_is_back(app, caplog):
    pay = app.tasks["pay"]

    with store_away(app), assert_not_run(pay):
        result = pay.delay(7)
        wait_until(lambda: "tasks are requeued" in caplog.text, "the worker has hit the outage")
        assert not result.ready()

    assert value(result) == 7
