"""A retry has the lock of its first attempt, whatever has become of the arguments by then."""

from __future__ import annotations

import json
from uuid import uuid4

import celery
import pytest
from celery import Celery, Task
from celery.app.task import Context
from celery.exceptions import Retry

from celery_singleton_lock import SingletonTask
from celery_singleton_lock.body.run import Run
from celery_singleton_lock.messages.headers import PINNED_KEY
from support.unit.messages import Hands

pytestmark = pytest.mark.by_version


class AddsRegion(Task):
    """Somebody's base class that adds an argument before the body runs."""

    def before_start(self, task_id, args, kwargs):
        super().before_start(task_id, args, kwargs)
        kwargs.setdefault("region", "here")


class LocksAndAddsRegion(SingletonTask, AddsRegion):
    pass


@pytest.fixture
def app():
    app = Celery("tests", broker="memory://", backend="cache+memory://", set_as_current=False)
    app.conf.update(singleton_store_url="memory://", task_default_queue=uuid4().hex)
    yield app
    app.close()


@pytest.fixture
def hands(app):
    hands = Hands(app)
    yield hands
    hands.close()


def run(hands, message, call=lambda task, *args, **kwargs: task.run(*args, **kwargs)):
    """Run a message's task as a worker does; its lock key, as the main process tells it."""
    request = hands.request(message)
    task, (args, kwargs, _) = request.task, request._payload
    told = Context(request.request_dict, args=args, kwargs=kwargs, called_directly=False)
    task.request_stack.push(told)
    try:
        task.before_start(request.id, args, kwargs)
        with pytest.raises(Retry):
            call(task, *args, **kwargs)
    finally:
        Run.of(task).end("RETRY", None)
        task.request_stack.pop()
    message.ack()
    return request.delivery.key


@pytest.mark.parametrize("lock_args", [None, lambda items, more=None: sorted(items)])
def test_a_body_that_changes_its_arguments_does_not_change_the_key_of_its_retry(
    app, hands, lock_args
):
    @app.task(bind=True, base=SingletonTask, shared=False, lock_args=lock_args, on_conflict="skip")
    def order(self, items, more=None):
        items.append("changed")
        raise self.retry(countdown=0) if more is None else self.retry(([1], 2), countdown=0)

    order.delay(["b", "a"])

    first_key = run(hands, hands.receive()) or order.lock(["b", "a"]).key
    retry = hands.receive()
    assert PINNED_KEY in retry.headers
    assert run(hands, retry) == first_key
    assert hands.request(hands.receive()).delivery.key == first_key


def test_a_retry_whose_arguments_no_longer_give_a_key_keeps_its_original_key(app, hands):
    @app.task(
        bind=True,
        base=SingletonTask,
        shared=False,
        lock_args=lambda order: order["id"],
        on_conflict="skip",
    )
    def ship(self, order):
        order.clear()
        raise self.retry(countdown=0)

    ship.delay({"id": "a"})
    run(hands, hands.receive())

    assert hands.request(hands.receive()).delivery.key == ship.lock({"id": "a"}).key


@pytest.mark.skipif(
    celery.VERSION < (5, 5), reason="Celery 5.4 retries no body whose request its __call__ hides"
)
def test_retry_headers_stay_serialisable_when_celery_copies_the_request(app, hands):
    class Polite(Task):
        def __call__(self, *args, **kwargs):
            return super().__call__(*args, **kwargs)

    class Both(SingletonTask, Polite):
        pass

    @app.task(bind=True, base=Both, shared=False)
    def order(self):
        raise self.retry(countdown=0)

    order.delay()
    run(hands, hands.receive(), call=lambda task, *args, **kwargs: task(*args, **kwargs))

    json.dumps(hands.receive().headers)


def test_a_retry_with_other_arguments_has_their_key(app, hands):
    @app.task(bind=True, base=SingletonTask, shared=False)
    def order(self, items):
        items.append("changed")
        raise self.retry((["c"],), countdown=0)

    order.delay(["a"])
    run(hands, hands.receive())

    retry = hands.receive()
    assert PINNED_KEY not in retry.headers
    assert hands.request(retry).delivery.key == order.lock(["c"]).key


def test_an_argument_added_by_a_base_class_does_not_change_the_key_of_a_retry(app, hands):
    @app.task(bind=True, base=LocksAndAddsRegion, shared=False)
    def order(self, item, region=None):
        raise self.retry(countdown=0)

    order.delay("a")

    first_key = run(hands, hands.receive())
    assert run(hands, hands.receive()) == first_key == order.lock("a").key


@pytest.mark.parametrize("forged", [5, "", "singleton:{1}:1:order:00", "{1}:1:else:" + "0" * 40])
def test_a_forged_key_header_is_ignored(app, hands, forged):
    @app.task(base=SingletonTask, shared=False, name="order")
    def order(item):
        return item

    order.apply_async(("a",), headers={PINNED_KEY: forged})

    assert hands.request(hands.receive()).delivery.key == order.lock("a").key
