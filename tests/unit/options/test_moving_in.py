"""What an app brings along from celery-singleton, celery-once or celery-heimdall."""

from __future__ import annotations

import pickle
import sys
from types import ModuleType, SimpleNamespace

import pytest
from celery import Celery

from celery_singleton_lock import ConfigurationError, DuplicateTaskError, SingletonTask, testing
from celery_singleton_lock.worker.startup_warnings import warnings_on_setup

LEFTOVERS = [
    ("celery-singleton", "singleton_backend_url", "Rename it to"),
    ("celery-singleton", "singleton_backend_class", "Remove it"),
    ("celery-singleton", "singleton_backend_kwargs", "Remove it"),
    ("celery-singleton", "singleton_lock_expiry", "Remove it"),
    ("celery-singleton", "singleton_raise_on_duplicate", '= "fail"'),
    ("celery-once", "once", "address of Redis"),
    ("celery-heimdall", "heimdall_unique_timeout", "Remove it"),
]
SPELLINGS = [(None, "{}", str.lower), (None, "{}", str.upper), ("CELERY", "CELERY_{}", str.upper)]


def new_task(namespace=None, settings=None, **options):
    app = Celery("shop", broker="memory://", set_as_current=False)
    app.config_from_object(settings or {}, namespace=namespace)
    app.conf.singleton_store_url = "memory://"
    define = app.task(base=SingletonTask, name="report", shared=False, lazy=False, **options)

    def report(month): ...

    return define(report)


def complaints(namespace, settings):
    try:
        app = new_task(namespace, settings).app
    except ConfigurationError as error:
        return [str(error)]
    return list(warnings_on_setup(SimpleNamespace(app=app, pool_cls="prefork", time_limit=60)))


@pytest.mark.parametrize(("namespace", "form", "case"), SPELLINGS)
@pytest.mark.parametrize(("package", "name", "advice"), LEFTOVERS)
def test_a_leftover_setting_is_named_with_what_to_do(
    monkeypatch, namespace, form, case, package, name, advice
):
    key = case(form.format(name))
    module = package.replace("-", "_")
    monkeypatch.delitem(sys.modules, module, raising=False)

    (line,) = complaints(namespace, {key: 60})

    assert line.startswith(f"The setting {key} is left over from {package}. ")
    assert advice in line
    monkeypatch.setitem(sys.modules, module, ModuleType(module))  # some tasks still use it
    looks_like_ours = name.startswith("singleton_") and key != name.upper()  # then it is an error
    assert complaints(namespace, {key: 60}) == ([line] if looks_like_ours else [])


def test_a_refused_duplicate_raises_what_celery_singleton_raises():
    report = new_task(
        settings={"task_always_eager": True}, lock_scope="one_in_total", on_conflict="fail"
    )

    with testing.fresh_locks(report.app), testing.queued(report.app):
        first = report.delay("May")
        with pytest.raises(DuplicateTaskError) as caught:
            report.delay("May")

    assert pickle.loads(pickle.dumps(caught.value)).task_id == first.id
