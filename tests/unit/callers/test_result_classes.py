"""Results that report on the publish, and are what other bases make of them too."""

from __future__ import annotations

import copy
import pickle

import pytest
from celery import Celery, Task
from celery.contrib.abortable import AbortableAsyncResult, AbortableTask
from celery.result import AsyncResult, EagerResult

from celery_singleton_lock import SingletonTask
from celery_singleton_lock.callers.results import SingletonResult
from celery_singleton_lock.errors import Holder
from celery_singleton_lock.testing import held

pytestmark = pytest.mark.by_version

HOLDER = Holder("first", "celery@there", 7, 1763700000.0, 5)


class SingletonFirst(SingletonTask, AbortableTask):
    abstract = True


class AbortableFirst(AbortableTask, SingletonTask):
    abstract = True


class OrderResult(AsyncResult):
    """As people write it who want more of a result."""

    def order_number(self):
        return f"order {self.id}"


class OrderTask(Task):
    abstract = True

    def AsyncResult(self, task_id, **kwargs):
        return OrderResult(task_id, backend=self.backend, task_name=self.name, **kwargs)


class OrderSecond(SingletonTask, OrderTask):
    abstract = True


class OrderFirst(OrderTask, SingletonTask):
    abstract = True


@pytest.fixture
def app():
    app = Celery("results", set_as_current=False, broker="memory://", backend="cache+memory://")
    app.set_current()  # what a pickle finds again
    return app


def new_task(app, base, **options):
    def body(self, order_id):
        return order_id

    task = app.task(bind=True, base=base, name="shop.buy", shared=False, **options)(body)
    app.finalize()
    return task


@pytest.mark.parametrize("base", [SingletonFirst, AbortableFirst])
def test_the_result_of_an_abortable_task_is_both_abortable_and_a_singleton_result(app, base):
    task = new_task(app, base)

    for result in (task.delay(1), task.AsyncResult("some-id")):
        assert isinstance(result, SingletonResult)
        assert isinstance(result, AbortableAsyncResult)
        result.abort()
        assert result.is_aborted()
        assert task.is_aborted(task_id=result.id)
        assert result.is_duplicate is False


@pytest.mark.parametrize("base", [OrderSecond, OrderFirst])
def test_the_result_class_of_a_base_is_combined_with_the_singleton_result(app, base):
    result = new_task(app, base).delay(1)

    assert result.order_number() == f"order {result.id}"
    assert result.is_duplicate is False


def test_the_result_class_of_the_app_is_combined_with_the_singleton_result(app):
    app.AsyncResult = app.subclass_with_self(OrderResult)

    result = new_task(app, SingletonTask).delay(1)

    assert result.order_number() == f"order {result.id}"
    assert result.is_duplicate is False


def test_a_class_that_is_bound_twice_calls_the_inherited_async_result_once(app):
    calls = []

    class Counting(Task):
        def AsyncResult(self, task_id, **kwargs):
            calls.append(task_id)
            return super().AsyncResult(task_id, **kwargs)

    base = type("Both", (Counting, SingletonTask), {"abstract": True, "__module__": __name__})
    task = new_task(app, base)
    type(task._get_current_object()).bind(app)

    assert isinstance(task.AsyncResult("some-id"), SingletonResult)
    assert calls == ["some-id"]


@pytest.mark.parametrize("again", [copy.copy, lambda result: pickle.loads(pickle.dumps(result))])
@pytest.mark.parametrize(
    "base", [SingletonTask, SingletonFirst, AbortableFirst, OrderSecond, OrderFirst]
)
def test_copies_and_pickles_of_a_result_keep_is_duplicate_and_holder(app, base, again):
    result = new_task(app, base).AsyncResult("first")
    result.is_duplicate, result.holder = True, HOLDER

    found = again(again(result))

    assert type(found) is type(result)
    assert (found.id, found.is_duplicate, found.holder) == ("first", True, HOLDER)


@pytest.mark.parametrize(
    "again", [lambda it: it, copy.copy, lambda it: pickle.loads(pickle.dumps(it))]
)
def test_the_eager_result_of_a_normal_run_is_not_a_duplicate(app, again):
    app.conf.task_always_eager = True
    result = again(new_task(app, SingletonTask).apply((1,)))

    assert isinstance(result, EagerResult)
    assert (result.get(), result.is_duplicate, result.holder) == (1, False, None)


@pytest.mark.parametrize(
    "again", [lambda it: it, copy.copy, lambda it: pickle.loads(pickle.dumps(it))]
)
def test_the_eager_result_of_a_skipped_run_is_a_duplicate(app, again):
    app.conf.task_always_eager = True
    task = new_task(app, SingletonTask)
    with held(task.lock(1)) as holder:
        result = again(task.apply((1,)))

    assert (result.state, result.is_duplicate, result.holder) == ("REVOKED", True, holder)


def test_a_result_that_is_not_a_celery_result_is_left_alone(app):
    class Strange(Task):
        def AsyncResult(self, task_id, **kwargs):
            return f"result {task_id}"

    base = type("Both", (SingletonTask, Strange), {"abstract": True, "__module__": __name__})

    assert new_task(app, base).AsyncResult("some-id") == "result some-id"
