"""From the publish of a delayed call, through the main process, to its run."""

from __future__ import annotations

from contextvars import ContextVar
from uuid import uuid4

import pytest
from celery import Celery
from celery.app.trace import build_tracer

from celery_singleton_lock import SingletonTask, locks
from celery_singleton_lock.app.locks import AppLocks
from messages import LATER, Hands
from waiting import DEADLINE

tenant = ContextVar("tenant", default="public")


class Index:
    """A debounced task, and a worker that runs a call only when it is told to."""

    def __init__(self, app, lock_args):
        self.ran, self.hands = [], Hands(app)
        late = {"acks_late": True, "reject_on_worker_lost": True, "shared": False}

        @app.task(base=SingletonTask, on_conflict="debounce", lock_args=lock_args, **late)
        def index(number):
            self.ran.append(number)

        self.task = index

    def publish(self, number, **options):
        self.task.apply_async((number,), **{"countdown": 60, **options})

    def receive(self):
        request = self.hands.request(self.hands.receive())
        self.finish_background_jobs()
        return request

    def call(self, number, **options):
        self.publish(number, **options)
        return self.receive()

    def finish_background_jobs(self):
        assert AppLocks.of(self.task.app).background.run(int).wait(DEADLINE)

    def run(self, *requests):
        trace = build_tracer(self.task.name, self.task, app=self.task.app)
        for each in requests:
            trace(each.id, each.args, each.kwargs, each.request_dict)
        return self.ran


@pytest.fixture(params=[(), lambda number: tenant.get()], ids=["by name", "by a callable"])
def index(request):
    app = Celery("shop", broker="memory://", backend="cache+memory://", set_as_current=False)
    app.conf.update(singleton_store_url="memory://", task_default_queue=uuid4().hex)
    index = Index(app, request.param)
    yield index
    index.hands.close()
    app.close()


@pytest.mark.parametrize("options", [{}, {"countdown": None, "eta": LATER}])
def test_only_the_newest_call_runs(index, options):
    calls = [index.call(number, **options) for number in range(5)]

    assert index.run(*calls) == [4]
    assert index.task.AsyncResult(calls[0].id).result.holder.task_id == calls[-1].id


@pytest.mark.parametrize(
    "newer", [{"expires": 600}, {"countdown": 600}, {"countdown": None}, {"retries": 1}]
)
def test_a_call_does_not_give_way_to_one_that_may_not_do_its_work_soon(index, newer):
    assert index.run(index.call(1), index.call(2, **newer)) == [1, 2]


@pytest.mark.parametrize("older", [{"countdown": None}, {"countdown": 0}, {"retries": 1}])
def test_a_call_that_its_caller_has_not_delayed_runs(index, older):
    assert index.run(index.call(1, **older), index.call(2)) == [1, 2]


def test_no_call_is_lost_if_the_publish_of_a_newer_one_fails(index, monkeypatch):
    def fail(*args, **kwargs):
        raise ConnectionError

    first = index.call(1)
    monkeypatch.setattr(index.task.app, "send_task", fail)
    with pytest.raises(ConnectionError):
        index.publish(2)

    assert index.run(first) == [1]


def test_of_the_calls_that_a_pause_has_held_up_only_the_newest_runs(index):
    locks(index.task.app).pause(index.task, 600)
    held_up = []
    for number in range(4):  # each is due before the next one comes
        assert index.run(index.call(number, countdown=0.5)) == []
        held_up.append(index.receive())

    locks(index.task.app).resume(index.task)

    assert index.run(*held_up) == [3]


def test_a_call_runs_if_the_newer_one_is_revoked(index):
    first, second = index.call(1), index.call(2)

    second.give_up()
    index.finish_background_jobs()

    assert index.run(first) == [1]


@pytest.mark.parametrize("index", [lambda number: tenant.get()], indirect=True)
def test_a_call_does_not_give_way_to_that_of_another_tenant(index):
    first = index.call(1)
    before = tenant.set("acme")
    index.publish(2)
    tenant.reset(before)  # the main process knows no tenant
    index.receive()

    assert index.run(first) == [1]
