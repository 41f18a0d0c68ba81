"""Errors travel: through a result backend and back, with what they carry."""

from __future__ import annotations

import pickle

import pytest
from celery import Celery
from celery.exceptions import TaskRevokedError

import celery_singleton_lock as package
from celery_singleton_lock import (
    DuplicateTaskError,
    Holder,
    LockHeldError,
    SingletonError,
    SingletonResult,
)
from celery_singleton_lock.callers.results import SingletonEagerResult

HOLDER = Holder("4711", "celery@there", 7, 1_700_000_000.5, 1_700_000_000_500_000)


@pytest.mark.parametrize("serializer", ["json", "pickle"])
@pytest.mark.parametrize("kind", [LockHeldError, DuplicateTaskError])
def test_an_error_comes_back_from_the_result_backend_with_its_holder(kind, serializer):
    app = Celery("errors", set_as_current=False, backend="cache+memory://")
    app.conf.update(result_serializer=serializer, accept_content=[serializer])
    backend = app.backend
    backend.serializer = serializer

    stored = backend.decode(backend.encode(backend.prepare_exception(kind("it was held", HOLDER))))
    error = backend.exception_to_python(stored)

    assert type(error) is kind
    assert error.holder == HOLDER
    assert str(error) == "it was held"


def test_duplicate_task_error_is_both_a_lock_held_error_and_a_task_revoked_error():
    assert issubclass(DuplicateTaskError, (LockHeldError,))
    assert issubclass(DuplicateTaskError, TaskRevokedError)
    assert issubclass(DuplicateTaskError, SingletonError)


def test_errors_survive_pickle_as_prefork_pools_need_it():
    error = pickle.loads(pickle.dumps(DuplicateTaskError("it was held", HOLDER)))

    assert error.holder == HOLDER


@pytest.mark.parametrize("name", [name for name in package.__all__ if name[0].isupper()])
def test_public_classes_pickle_under_the_package_name(name):
    public = getattr(package, name)

    assert f"{public.__module__}.{public.__qualname__}" == f"celery_singleton_lock.{name}"
    assert pickle.loads(pickle.dumps(public)) is public


def test_a_result_is_pickled_without_the_name_of_a_submodule():
    result = SingletonResult("some-id", app=Celery("errors", set_as_current=False))

    assert b"celery_singleton_lock." not in pickle.dumps(result)
    assert b"celery_singleton_lock." not in pickle.dumps(SingletonEagerResult("id", 1, "SUCCESS"))


def test_a_holder_reads_as_a_sentence():
    assert str(HOLDER) == "task 4711 on celery@there (pid 7) since 2023-11-14 22:13:20+00:00"
