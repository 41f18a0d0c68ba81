"""Which tasks acknowledge late by default, so that their newest call survives a crash."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from celery import Celery, Task

from celery_singleton_lock import SingletonTask

pytestmark = pytest.mark.by_version

KEEP_THE_NEWEST = [
    {"lock_debounce": 5, "lock_args": "doc"},
    {"on_conflict": "debounce"},
    {"on_conflict": "interrupt"},
    {"on_conflict": "rerun"},
    {"lock_scope": "one_queued_one_running"},
]
RERUN = {"on_conflict": "rerun"}


def new_app(settings=None, namespace=None, **options):
    app = Celery(broker="memory://", backend="cache+memory://", set_as_current=False, **options)
    app.config_from_object(SimpleNamespace(**settings or {}), namespace=namespace)
    return app


def acks(app, **options):
    def index(doc):
        pass

    task = app.task(name="index", shared=False, **{"base": SingletonTask, **options})(index)
    return bool(task.acks_late), bool(task.reject_on_worker_lost), task._singleton_most_starts


@pytest.mark.parametrize("options", KEEP_THE_NEWEST)
def test_a_task_that_keeps_only_its_newest_call_has_both_options_and_three_starts(options):
    assert acks(new_app(), **options) == (True, True, 3)


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"on_conflict": "skip"},
        {"on_conflict": "wait"},
        {"on_conflict": "join"},
        {"lock_scope": "one_in_total"},
        {"lock_scope": "workflow", "lock_args": "doc"},
        {"lock_idempotency_key": "doc"},
    ],
)
def test_other_tasks_keep_celerys_default(options):
    assert acks(new_app(), **options) == (False, False, None)


def by_task(name, value):
    return acks(new_app(), **RERUN, **{name: value})


def by_base(name, value):
    return acks(new_app(), **RERUN, base=type("Base", (SingletonTask,), {name: value}))


def by_plain_base(name, value):
    plain = type("Plain", (Task,), {name: value})
    return acks(new_app(), **RERUN, base=type("Both", (SingletonTask, plain), {}))


def by_annotation(name, value):
    return acks(new_app({"task_annotations": {"index": {name: value}}}), **RERUN)


def by_annotation_for_all(name, value):
    return acks(new_app({"task_annotations": {"*": {name: value}}}), **RERUN)


def by_setting(name, value):
    return acks(new_app({f"task_{name}": value}), **RERUN)


def by_changed_setting(name, value):
    app = new_app()
    app.conf.update({f"task_{name}": value})
    return acks(app, **RERUN)


def by_djangos_setting(name, value):
    return acks(new_app({f"CELERY_TASK_{name.upper()}": value}, "CELERY"), **RERUN)


def by_old_setting(name, value):
    app = Celery(set_as_current=False)
    app.config_from_object(SimpleNamespace(**{f"CELERY_{name.upper()}": value}))
    return acks(app, **RERUN)


@pytest.mark.parametrize("value", [False, True])
@pytest.mark.parametrize("name", ["acks_late", "reject_on_worker_lost"])
@pytest.mark.parametrize(
    "choose",
    [
        by_task,
        by_base,
        by_plain_base,
        by_annotation,
        by_annotation_for_all,
        by_setting,
        by_changed_setting,
        by_djangos_setting,
        by_old_setting,
    ],
)
def test_if_the_user_sets_one_of_them_neither_default_applies(choose, name, value):
    expected = (value, False) if name == "acks_late" else (False, value)

    assert choose(name, value) == (*expected, None)


def test_what_celery_has_copied_into_a_base_class_is_no_choice():
    app = new_app(task_cls=SingletonTask)
    app.Task.bind(app)  # as Celery does when somebody reads its app
    assert app.Task.acks_late is False

    assert acks(app, **RERUN, base=None) == (True, True, 3)


def test_a_payment_does_not_inherit_the_default_from_its_base():
    app = new_app(task_cls=type("Newest", (SingletonTask,), RERUN))
    app.Task.bind(app)
    assert app.Task.acks_late

    found = acks(app, base=None, on_conflict="wait", lock_idempotency_key="doc")

    assert found == (False, False, None)


def test_without_locks_a_task_is_a_plain_one():
    assert acks(new_app({"singleton_enabled": False}), **RERUN) == (False, False, None)
