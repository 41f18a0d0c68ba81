"""Each method that we override takes what Celery's takes, and passes on only what it was given."""

from __future__ import annotations

import inspect
from unittest.mock import Mock

import pytest
from celery import Celery, Task
from celery.app.trace import _install_stack_protection, build_tracer, reset_worker_optimizations
from celery.contrib.django.task import DjangoTask
from celery.result import AsyncResult
from celery.worker.request import Request, create_request_cls

from celery_singleton_lock import SingletonResult, SingletonTask
from celery_singleton_lock.django import DjangoSingletonTask
from celery_singleton_lock.features.workflow.request import StepRequest
from celery_singleton_lock.worker.base_request import BaseRequest
from celery_singleton_lock.worker.reporting import ReportingRequest
from celery_singleton_lock.worker.request import SingletonRequest


def order(self):
    """Does nothing."""


def new_task(body=order, **options):
    app = Celery(set_as_current=False, broker="memory://", backend="cache+memory://")
    app.conf.singleton_store_url = "memory://"
    return app.task(name="order", bind=True, shared=False, lazy=False, **options)(body)


def parameters(function):
    """Of the function itself, and not of one that it wraps; without the first."""
    found = inspect.signature(function, follow_wrapped=False).parameters.values()
    return [(param.name, param.kind, param.default) for param in found][1:]


def overrides():
    workflow = new_task(base=SingletonTask, lock_scope="workflow")
    derived = create_request_cls(SingletonRequest, workflow, Mock(), "celery@here", None)
    for ours, theirs in [
        (SingletonTask, Task),
        (type(workflow), Task),
        (DjangoSingletonTask, DjangoTask),
        (SingletonRequest, Request),
        (BaseRequest, Request),
        (ReportingRequest, Request),
        (StepRequest, Request),
        (derived, Request),
        (SingletonResult, AsyncResult),
    ]:
        for name, method in vars(ours).items():
            if inspect.isfunction(method) and name != "run" and hasattr(theirs, name):
                yield f"{ours.__name__}.{name}", method, getattr(theirs, name)


def test_each_override_has_the_signature_of_celerys_method_or_passes_its_last_arguments_on():
    wrong = []
    for name, ours, theirs in overrides():
        own, celerys = parameters(ours), parameters(theirs)
        if [kind for _, kind, _ in own[-2:]] == [
            inspect.Parameter.VAR_POSITIONAL,
            inspect.Parameter.VAR_KEYWORD,
        ]:
            own, celerys = own[:-2], celerys[: len(own) - 2]
        is_any = bool(celerys) and celerys[0][1] is inspect.Parameter.VAR_POSITIONAL
        if own != celerys and not is_any and ours.__name__ != "execute_using_pool":
            wrong.append(name)

    assert wrong == []


class WithKeywords(Task):
    """Calls the next class by keyword, and fills in defaults, as applications do."""

    calls: list

    def after_return(self, status, retval, task_id, args, kwargs, einfo):
        super().after_return(
            status, retval=retval, task_id=task_id, args=args, kwargs=kwargs, einfo=einfo
        )
        self.calls.append(status)

    def apply_async(self, args=None, kwargs=None, **options):
        options.setdefault("task_id", "its own id")
        return super().apply_async(args=args, kwargs=kwargs, **options)

    def apply(self, args=None, kwargs=None, **options):
        options.setdefault("task_id", "its own id")
        return super().apply(args=args, kwargs=kwargs, **options)

    def retry(self, **options):
        options.setdefault("max_retries", 1)
        options.setdefault("countdown", 0)
        return super().retry(**options)


@pytest.mark.parametrize("bases", [(WithKeywords, SingletonTask), (SingletonTask, WithKeywords)])
def test_a_base_class_can_use_keywords_and_defaults_in_either_order(bases):
    def retry(self):
        raise self.retry(exc=KeyError())

    task = new_task(retry, base=type("Both", bases, {}), calls=[])

    result = task.apply()

    assert (result.id, result.state, task.calls) == ("its own id", "FAILURE", ["FAILURE"])
    assert task.delay().id == "its own id"


@pytest.mark.parametrize("base", [Task, SingletonTask])
def test_a_direct_call_from_the_body_gets_a_request_of_its_own(base):
    def recurse(self, is_inner=False):
        return self.request if is_inner else self(True) is not self.request

    task = new_task(recurse, base=base)
    _install_stack_protection()  # as a worker does
    try:
        trace = build_tracer(task.name, task, app=task.app, eager=True)
        assert trace("its id", (), {}, {"id": "its id"}).retval is True
    finally:
        reset_worker_optimizations(task.app)
