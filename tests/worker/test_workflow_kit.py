"""Workflows in the tests of users: a worker in a thread, locks in memory, and the test kit."""

from __future__ import annotations

from queue import SimpleQueue
from threading import Event

import pytest
from celery import Celery, group

from celery_singleton_lock import LeaseLostError, SingletonTask
from celery_singleton_lock.testing import (
    assert_duplicate,
    assert_free,
    fresh_locks,
    let_time_pass,
    lose,
    store_away,
)
from support.hearing import hearing
from support.waiting import DEADLINE, wait_until
from support.worker.embedded_worker import embedded_worker

pytestmark = pytest.mark.by_version

WORKFLOW = {"base": SingletonTask, "lock_scope": "workflow", "lock_args": (), "on_conflict": "skip"}


class Shop:
    """The tasks. A ``pause`` runs until the test lets it end."""

    def __init__(self, app):
        self.app, self.paused = app, SimpleQueue()

        @app.task(name="check", shared=False)
        def check(*_):
            return self.nightly.holder().state

        @app.task(name="pause", shared=False)
        def pause():
            self.paused.put(may_end := Event())
            wait_until(may_end.is_set, "the test lets the step end")

        @app.task(
            name="same",
            base=SingletonTask,
            lock_name="nightly",
            lock_args=(),
            bind=True,
            shared=False,
        )
        def same(task):
            with task.lock():
                return check()

        @app.task(name="manual", shared=False)
        def manual():
            with self.nightly.lock():
                return self.same.apply().result

        def replace(task, canvas=None):
            return task.replace(app.signature(canvas))

        options = {"bind": True, "shared": False, **WORKFLOW}
        self.nightly = app.task(name="nightly", **options)(replace)
        self.aborting = app.task(name="aborting", on_lease_lost="abort", **options)(replace)
        self.check, self.pause = check.si(), pause.si()
        #: Steps that want the lock of their workflow.
        self.same, self.manual = same.si(), manual.si()

    def until_paused(self):
        return self.paused.get(timeout=DEADLINE)


@pytest.fixture(scope="module", params=["before the worker", "after it, with reload()"])
def shop_and_worker(request):
    app = Celery("shop", set_as_current=False, broker="memory://", backend="cache+memory://")
    app.conf.update(singleton_store_url="memory://", task_default_queue=f"kit {request.param}")
    app.conf.broker_transport_options = {"polling_interval": 0.01}
    app.conf.broker_connection_retry_on_startup = True  # or Celery 5.4 warns
    shop = request.param == "before the worker" and Shop(app)
    with embedded_worker(app, concurrency=3) as worker:
        if not shop:
            shop = Shop(app)
            worker.reload()
        yield shop


@pytest.fixture
def shop(shop_and_worker):
    with fresh_locks(shop_and_worker.app):
        yield shop_and_worker


def value(result):
    return result.get(timeout=DEADLINE, interval=0.01)


def test_a_workflow_has_its_lock_to_the_last_step_however_long_they_run(shop):
    nightly, canvas = shop.nightly, shop.pause | group(shop.check, shop.check) | shop.check
    first = nightly.delay(canvas)
    may_end = shop.until_paused()

    let_time_pass(shop.app, 86_400)
    assert_duplicate(nightly.delay(), of=first, timeout=DEADLINE)
    may_end.set()

    assert value(first) == "held"
    assert_free(nightly.lock(), DEADLINE)


@pytest.mark.parametrize("step", ["same", "manual"])
def test_a_step_may_acquire_the_lock_of_its_workflow(shop, step):
    assert shop.same.type.lock().key == shop.nightly.lock().key

    assert value(shop.nightly.delay(getattr(shop, step))) == "held"
    assert_free(shop.nightly.lock(), DEADLINE)


def test_a_step_that_loses_the_lock_continues_but_the_next_one_fails(shop):
    with hearing(shop.app) as emitted:
        result = shop.nightly.delay(shop.pause | shop.check)
        may_end = shop.until_paused()

        lose(shop.nightly.lock())

        assert "lease_lost" in [signal.name for signal in emitted]
    assert_free(shop.nightly.lock(), timeout=0)
    may_end.set()
    with pytest.raises(LeaseLostError, match="did not start"):
        value(result)


def test_a_step_that_loses_the_lock_is_aborted_if_its_workflow_asks_for_that(shop):
    result = shop.aborting.delay(shop.pause)
    shop.until_paused()

    lose(shop.aborting.lock())

    with pytest.raises(LeaseLostError):
        value(result)


def test_a_workflow_continues_and_ends_once_the_store_is_back(shop, caplog):
    result = shop.nightly.delay(shop.pause | shop.check)
    may_end = shop.until_paused()

    with store_away(shop.app):
        may_end.set()
        wait_until(lambda: "Could not record that a step" in caplog.text, "the step has ended")
        assert not result.ready()

    assert value(result) == "held"
    assert_free(shop.nightly.lock(), DEADLINE)
